//! The simulation's ordered event trace: a running hash, and optionally a readable log.

/// The events of a run. Equal digests mean equal runs.
pub(crate) struct Trace {
    digest: u64,
    events: u64,
    log: Option<Vec<String>>,
}

impl Trace {
    pub(crate) fn new(verbose: bool) -> Self {
        let log = if verbose { Some(Vec::new()) } else { None };
        Self { digest: 0xcbf2_9ce4_8422_2325, events: 0, log }
    }

    /// Records an event with its name and numbers.
    pub(crate) fn event(&mut self, time_us: u64, name: &'static str, numbers: &[u64]) {
        self.events += 1;
        self.mix(time_us);
        for byte in name.bytes() {
            self.mix(u64::from(byte));
        }
        for number in numbers {
            self.mix(*number);
        }
        if let Some(log) = &mut self.log {
            log.push(format!("{:>7} {time_us:>10} us  {name} {numbers:?}", self.events));
        }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    pub(crate) fn events(&self) -> u64 {
        self.events
    }

    /// Takes the readable log out of the trace. It is empty unless the trace is verbose.
    pub(crate) fn take_log(&mut self) -> Vec<String> {
        self.log.take().unwrap_or_default()
    }

    /// Adds a number to the digest.
    fn mix(&mut self, number: u64) {
        self.digest = (self.digest.rotate_left(23) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}
