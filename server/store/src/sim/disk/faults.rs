//! The fault kinds in one run, and their probabilities.

use crate::sim::rng::Rng;

/// Probabilities in units of 1/10,000, each per operation of its kind.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    /// A transfer ends before its full length.
    pub(crate) short: u32,
    /// A transfer is interrupted before it moved any bytes.
    pub(crate) interrupted: u32,
    pub(crate) read_error: u32,
    pub(crate) write_error: u32,
    pub(crate) sync_error: u32,
    /// A sync reports success without an effect.
    pub(crate) false_sync: u32,
    pub(crate) misdirected_read: u32,
    pub(crate) misdirected_write: u32,
    /// A bit flips on the medium, per simulation step.
    pub(crate) bit_flip: u32,
    /// The disk cannot grow for a while.
    pub(crate) full: u32,
    /// The index refuses changes, which may be durable all the same.
    pub(crate) commit_error: u32,
    /// The power fails during a commit.
    pub(crate) commit_crash: u32,
    /// The device completes no operations for a while, per step.
    pub(crate) stall: u32,
}

impl Faults {
    /// Chooses the faults for one run. In 40% of the runs, these are only crashes, delays, short transfers and full disks.
    pub(crate) fn choose(rng: &mut Rng) -> Self {
        let harmless = Self {
            short: rng.pick(&[0, 300, 2_000]),
            interrupted: rng.pick(&[0, 300, 1_000]),
            full: rng.pick(&[0, 0, 1_000]),
            commit_crash: rng.pick(&[0, 300, 1_000]),
            stall: rng.pick(&[0, 0, 50]),
            ..Self::default()
        };
        match rng.below(10) {
            0..=3 => harmless,
            4..=6 => Self {
                read_error: rng.pick(&[0, 100, 400]),
                write_error: rng.pick(&[0, 200, 800]),
                sync_error: rng.pick(&[0, 500, 2_000]),
                ..harmless
            },
            7 => Self { commit_error: rng.pick(&[300, 1_500]), ..harmless },
            8 => Self {
                bit_flip: rng.pick(&[0, 50, 200]),
                misdirected_read: rng.pick(&[0, 200]),
                misdirected_write: rng.pick(&[0, 200]),
                ..harmless
            },
            _ => Self { false_sync: 3_000, ..harmless },
        }
    }
}
