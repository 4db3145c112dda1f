//! The event-driven scheduler: the simulated clock, and one paused runtime for each running node.
//!
//! A node runs only when a message has arrived or its timers are checked. It then runs until all its tasks wait, and
//! the processor time of that step is measured. A message leaves after the whole time that the step has used until
//! then, as on one core. The next step begins after the time of the step divided by the number of cores.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::Poll;
use std::time::Duration;

use futures::task::AtomicWaker;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};

/// The first hosts are the directory nodes; all others are started with `storage_only`.
pub(crate) const DIRECTORY_NODES: usize = hearth_proto::limits::DIRECTORY_NODES_DEFAULT as usize;
/// Interval at which the timers of a storage node are checked. Tokio does not expose the next timer, and checking
/// all nodes every millisecond, as for directory nodes, would take most of the run. Late timers only lengthen the
/// measured times.
const STORAGE_TIMER_MS: usize = 20;

/// Code that runs in the runtime of a node.
type Action = Box<dyn FnOnce()>;
/// A node, and the action that arrives at it. Without an action, the event is a step of the node.
type Event = (usize, Option<Action>);

thread_local! {
    /// Future events by time and sequence number.
    static EVENTS: RefCell<BTreeMap<(Duration, u64), Event>> = const { RefCell::new(BTreeMap::new()) };
    static EVENT_COUNT: Cell<u64> = const { Cell::new(0) };
    static EVENT_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The running node, and the processor time at which its step began.
    static STEP: Cell<Option<(usize, Duration)>> = const { Cell::new(None) };
    static IS_IDLE: Cell<bool> = const { Cell::new(false) };
}
static STEP_END: AtomicWaker = AtomicWaker::new();

/// The runtimes of all nodes.
pub(crate) struct Scheduler {
    /// `None` for a node without power.
    nodes: Vec<Option<RunningNode>>,
    cores: u32,
    elapsed_ms: usize,
    /// The processor time of the longest step, during which its node has sent no heartbeat.
    pub(crate) longest_step: Duration,
}

struct RunningNode {
    runtime: Runtime,
    /// The time of the runtime's own clock.
    clock: Duration,
    inbox: Vec<Action>,
    busy_until: Duration,
    is_scheduled: bool,
    cpu: Duration,
    cores: f64,
}

impl Scheduler {
    pub(crate) fn new(nodes: usize, cores: u32) -> Self {
        Self { nodes: (0..nodes).map(|_| None).collect(), cores, elapsed_ms: 0, longest_step: Duration::ZERO }
    }

    /// Gives a node a new runtime without tasks.
    pub(crate) fn power_on(&mut self, node: usize) -> std::io::Result<()> {
        // Ending the step before the runtime parks keeps Tokio from advancing the clock to the next timer.
        let end_step = || {
            IS_IDLE.set(true);
            STEP_END.wake();
        };
        self.nodes[node] = Some(RunningNode {
            runtime: Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .on_thread_park(end_step)
                .build()?,
            clock: Duration::ZERO,
            inbox: Vec::new(),
            busy_until: Duration::ZERO,
            is_scheduled: false,
            cpu: Duration::ZERO,
            cores: self.cores.into(),
        });
        Ok(())
    }

    /// Drops all tasks of a node. Its peers receive no notice.
    pub(crate) fn power_off(&mut self, node: usize) {
        self.nodes[node] = None;
    }

    /// Calls `read` with the clock of a node, at no cost to the node. Returns `None` if the node has no power.
    pub(crate) fn inspect<T>(&self, node: usize, read: impl FnOnce() -> Option<T>) -> Option<T> {
        let _clock = self.nodes[node].as_ref()?.runtime.enter();
        read()
    }

    /// Returns the processor time of a node since it was powered on.
    pub(crate) fn cpu(&self, node: usize) -> Duration {
        self.nodes[node].as_ref().map_or(Duration::ZERO, |running| running.cpu)
    }

    /// Changes the number of cores of a running node. It may be less than one.
    pub(crate) fn set_cores(&mut self, node: usize, cores: f64) {
        self.nodes[node].iter_mut().for_each(|running| running.cores = cores);
    }

    /// Advances the simulation.
    pub(crate) fn run_ms(&mut self, duration_ms: usize) {
        for _ in 0..duration_ms {
            self.elapsed_ms += 1;
            let tick = Duration::from_millis(self.elapsed_ms as u64);
            let next_event = |events: &mut BTreeMap<(Duration, u64), Event>| {
                events.first_entry().filter(|first| first.key().0 < tick).map(|first| first.remove_entry())
            };
            while let Some(((at, _), (node, action))) = EVENTS.with_borrow_mut(next_event) {
                EVENT_TIME.set(at);
                match action {
                    Some(_) => self.schedule_step(node, action),
                    None => self.step(node),
                }
            }
            EVENT_TIME.set(tick);
            let storage = DIRECTORY_NODES + self.elapsed_ms % STORAGE_TIMER_MS..self.nodes.len();
            for node in (0..DIRECTORY_NODES).chain(storage.step_by(STORAGE_TIMER_MS)) {
                self.schedule_step(node, None);
            }
        }
    }

    fn schedule_step(&mut self, node: usize, action: Option<Action>) {
        let Some(running) = &mut self.nodes[node] else { return };
        running.inbox.extend(action);
        if !std::mem::replace(&mut running.is_scheduled, true) {
            add_event(running.busy_until.max(EVENT_TIME.get()), (node, None));
        }
    }

    fn step(&mut self, node: usize) {
        let Some(running) = &mut self.nodes[node] else { return };
        let began = EVENT_TIME.get();
        let lag = began - std::mem::replace(&mut running.clock, began);
        running.is_scheduled = false;
        STEP.set(Some((node, thread_cpu())));
        running.runtime.block_on(async {
            tokio::time::advance(lag).await;
            running.inbox.drain(..).for_each(|action| action());
            IS_IDLE.set(false);
            std::future::poll_fn(|context| {
                STEP_END.register(context.waker());
                if IS_IDLE.get() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        });
        let used = now() - began;
        STEP.set(None);
        running.cpu += used;
        self.longest_step = self.longest_step.max(used);
        running.busy_until = began + used.div_f64(running.cores);
    }
}

/// Returns the simulated time, including the processor time that the running step has used.
pub(crate) fn now() -> Duration {
    EVENT_TIME.get() + STEP.get().map_or(Duration::ZERO, |(_, began)| thread_cpu().saturating_sub(began))
}

/// Returns the node whose step is running.
pub(crate) fn current_node() -> Option<usize> {
    STEP.get().map(|(node, _)| node)
}

/// Runs `action` in the runtime of `node` at a future time. It is dropped if the node has no power then.
pub(crate) fn post(node: usize, at: Duration, action: impl FnOnce() + 'static) {
    add_event(at, (node, Some(Box::new(action))));
}

/// Waits for an exact time, independently of the interval at which timers are checked.
pub(crate) async fn sleep(duration: Duration) {
    let (sender, due) = tokio::sync::oneshot::channel::<()>();
    post(current_node().expect("tasks run in steps"), now() + duration, move || drop(sender));
    let _ = due.await;
}

/// Runs work that has a thread of its own on a real node. Returns its processor time, which does not delay the step.
pub(crate) fn run_blocking(work: &mut dyn FnMut()) -> Duration {
    let began = thread_cpu();
    work();
    let used = thread_cpu() - began;
    STEP.set(STEP.get().map(|(node, began)| (node, began + used)));
    used
}

/// Returns the real processor time of this thread. Rustix bypasses the C library, whose clocks are replaced.
pub(crate) fn thread_cpu() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn add_event(at: Duration, event: Event) {
    let sequence = EVENT_COUNT.replace(EVENT_COUNT.get() + 1);
    EVENTS.with_borrow_mut(|events| events.insert((at, sequence), event));
}
