//! The event-driven scheduler: the simulated clock, and one paused runtime for each running node.
//!
//! A node runs only when a message has arrived or its timers are checked. It then runs until all its tasks wait, and the
//! processor time of that step is measured. A message leaves after the whole time that the step has used until then, as on
//! one core. The next step starts after the time of the step divided by the number of cores.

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

/// Something that happens at a node.
enum Event {
    /// An action arrives, and waits for the node's next step.
    Arrival { node: usize, action: Action },
    /// The node runs until all its tasks wait.
    Step { node: usize },
}

/// The place of an event in the queue. Events with the same time keep the order in which they were added.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EventKey {
    time: Duration,
    sequence: u64,
}

/// The step that is running.
#[derive(Clone, Copy)]
struct RunningStep {
    node: usize,
    /// The processor time of this thread from which the step's own time counts.
    cpu_at_start: Duration,
}

thread_local! {
    /// Future events.
    static EVENTS: RefCell<BTreeMap<EventKey, Event>> = const { RefCell::new(BTreeMap::new()) };
    static EVENT_COUNT: Cell<u64> = const { Cell::new(0) };
    /// The simulated time of the current event.
    static EVENT_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static STEP: Cell<Option<RunningStep>> = const { Cell::new(None) };
    /// Whether all tasks of the running node wait.
    static IS_IDLE: Cell<bool> = const { Cell::new(false) };
}
/// Wakes the running step when `IS_IDLE` is set.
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
    /// The actions that run at the start of the next step.
    inbox: Vec<Action>,
    /// The earliest time of the next step.
    busy_until: Duration,
    /// Whether the next step is in the queue of events.
    is_scheduled: bool,
    /// The processor time of all steps.
    cpu: Duration,
    cores: f64,
}

impl Scheduler {
    /// Creates a scheduler in which no node has power.
    pub(crate) fn new(node_count: usize, cores: u32) -> Self {
        let nodes = (0..node_count).map(|_| None).collect();
        Self { nodes, cores, elapsed_ms: 0, longest_step: Duration::ZERO }
    }

    /// Gives a node a new runtime without tasks.
    pub(crate) fn power_on(&mut self, node: usize) -> std::io::Result<()> {
        // Ending the step before the runtime parks keeps Tokio from advancing the clock to the next timer.
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_park(end_step)
            .build()?;
        self.nodes[node] = Some(RunningNode {
            runtime,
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

    /// Calls `read` inside the runtime of a node, so that it sees the node's clock. The node is charged no processor time.
    /// Returns `None` if the node has no power.
    pub(crate) fn inspect<T>(&self, node: usize, read: impl FnOnce() -> T) -> Option<T> {
        let running = self.nodes[node].as_ref()?;
        let _clock = running.runtime.enter();
        Some(read())
    }

    /// Returns the processor time of a node since it was powered on.
    pub(crate) fn cpu(&self, node: usize) -> Duration {
        match &self.nodes[node] {
            Some(running) => running.cpu,
            None => Duration::ZERO,
        }
    }

    /// Changes the number of cores of a running node. It may be less than one.
    pub(crate) fn set_cores(&mut self, node: usize, cores: f64) {
        if let Some(running) = &mut self.nodes[node] {
            running.cores = cores;
        }
    }

    /// Advances the simulation by `duration_ms`. In each millisecond, runs the events that are due in order of time, and
    /// then schedules the steps in which nodes check their timers.
    pub(crate) fn run_ms(&mut self, duration_ms: usize) {
        for _ in 0..duration_ms {
            self.elapsed_ms += 1;
            let tick = Duration::from_millis(self.elapsed_ms as u64);
            while let Some((key, event)) = take_event_before(tick) {
                EVENT_TIME.set(key.time);
                match event {
                    Event::Arrival { node, action } => self.deliver(node, action),
                    Event::Step { node } => self.step(node),
                }
            }

            EVENT_TIME.set(tick);
            self.schedule_timer_checks();
        }
    }

    /// Schedules a step for all directory nodes, and for the storage nodes whose turn is in this millisecond.
    fn schedule_timer_checks(&mut self) {
        for node in 0..DIRECTORY_NODES {
            self.schedule_step(node);
        }
        let first_storage_node = DIRECTORY_NODES + self.elapsed_ms % STORAGE_TIMER_MS;
        for node in (first_storage_node..self.nodes.len()).step_by(STORAGE_TIMER_MS) {
            self.schedule_step(node);
        }
    }

    /// Queues an action for the next step of a node. Drops it if the node has no power.
    fn deliver(&mut self, node: usize, action: Action) {
        let Some(running) = &mut self.nodes[node] else { return };
        running.inbox.push(action);
        self.schedule_step(node);
    }

    /// Queues a step of `node` for now, or for the end of its previous step if it is still busy. Does nothing if the node
    /// has no power, or has a queued step already.
    fn schedule_step(&mut self, node: usize) {
        let Some(running) = &mut self.nodes[node] else { return };
        if running.is_scheduled {
            return;
        }
        running.is_scheduled = true;
        let begins_at = running.busy_until.max(EVENT_TIME.get());
        add_event(begins_at, Event::Step { node });
    }

    /// Runs one step of a node: advances its clock to the time of the event, runs the actions that have arrived, and then
    /// its tasks until all of them wait. The node stays busy for the processor time of the step, divided by its cores.
    fn step(&mut self, node: usize) {
        let Some(running) = &mut self.nodes[node] else { return };
        let began = EVENT_TIME.get();
        let clock_lag = began - running.clock;
        running.clock = began;
        running.is_scheduled = false;

        STEP.set(Some(RunningStep { node, cpu_at_start: thread_cpu() }));
        running.runtime.block_on(async {
            tokio::time::advance(clock_lag).await;
            for action in running.inbox.drain(..) {
                action();
            }
            wait_until_idle().await;
        });
        let used = now() - began;
        STEP.set(None);

        running.cpu += used;
        self.longest_step = self.longest_step.max(used);
        running.busy_until = began + used.div_f64(running.cores);
    }
}

/// Waits until the runtime of the running node has no task that can run.
async fn wait_until_idle() {
    IS_IDLE.set(false);
    std::future::poll_fn(|context| {
        STEP_END.register(context.waker());
        if IS_IDLE.get() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Ends [`wait_until_idle`]. A runtime calls it when it is about to park.
fn end_step() {
    IS_IDLE.set(true);
    STEP_END.wake();
}

/// Returns the simulated time, including the processor time that the running step has used.
pub(crate) fn now() -> Duration {
    match STEP.get() {
        Some(step) => EVENT_TIME.get() + thread_cpu().saturating_sub(step.cpu_at_start),
        None => EVENT_TIME.get(),
    }
}

/// Returns the node whose step is running.
pub(crate) fn current_node() -> Option<usize> {
    STEP.get().map(|step| step.node)
}

/// Schedules `action` to run in the runtime of `node`, in its first step from the simulated time `at` on. The action is
/// dropped if the node has no power at that time.
pub(crate) fn post(node: usize, at: Duration, action: impl FnOnce() + 'static) {
    add_event(at, Event::Arrival { node, action: Box::new(action) });
}

/// Starts a task in the runtime of `node` with its next step. It is dropped if the node has no power then.
pub(crate) fn post_task(node: usize, task: impl Future<Output = ()> + Send + 'static) {
    post(node, now(), move || {
        tokio::spawn(task);
    });
}

/// Sleeps for `duration` of simulated time. Unlike a Tokio timer, it does not wait for the next check of the node's timers.
pub(crate) async fn sleep(duration: Duration) {
    let node = current_node().expect("tasks run in steps");
    // Dropping the sender wakes the receiver.
    let (sender, due) = tokio::sync::oneshot::channel::<()>();
    post(node, now() + duration, move || drop(sender));
    let _dropped = due.await;
}

/// Runs work that would have a thread of its own on a real node, and returns its processor time. That time is not charged
/// to the running step.
pub(crate) fn run_blocking(work: &mut dyn FnMut()) -> Duration {
    let began = thread_cpu();
    work();
    let used = thread_cpu() - began;

    if let Some(mut step) = STEP.get() {
        step.cpu_at_start += used;
        STEP.set(Some(step));
    }
    used
}

/// Returns the real processor time of this thread. Rustix bypasses the C library, whose clocks are replaced.
pub(crate) fn thread_cpu() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn add_event(time: Duration, event: Event) {
    let sequence = EVENT_COUNT.get();
    EVENT_COUNT.set(sequence + 1);
    EVENTS.with_borrow_mut(|events| events.insert(EventKey { time, sequence }, event));
}

/// Removes the next event from the queue, if its time is before `limit`.
fn take_event_before(limit: Duration) -> Option<(EventKey, Event)> {
    EVENTS.with_borrow_mut(|events| {
        let first = events.first_entry()?;
        if first.key().time < limit { Some(first.remove_entry()) } else { None }
    })
}
