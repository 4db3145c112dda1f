//! Planted bugs: mistakes that a test switches on, to prove that the simulations find them.
//!
//! A crate lists its bugs with `planted_bugs!` in its module `planted_bugs`. Each mistake is one line with
//! `planted_bug!`, and the code around that line is complete and correct without it. Without the crate's feature
//! `planted-bugs`, the compiler removes the line. The tests call `hearth_seeds::assert_all_found`.
//!
//! ```
//! use hearth_proto::planted_bug;
//!
//! mod planted_bugs {
//!     hearth_proto::planted_bugs! {
//!         /// A deleted block stays in the cache.
//!         DeleteIgnored,
//!     }
//! }
//!
//! fn delete(cache: &mut Vec<u64>, key: u64) {
//!     planted_bug!(DeleteIgnored => return);
//!     cache.retain(|cached| *cached != key);
//! }
//!
//! fn main() {
//!     let mut cache = vec![1, 2];
//!     delete(&mut cache, 1);
//!     assert_eq!(cache, [2]);
//! }
//! ```

/// Defines the enum `PlantedBug` with the calling crate's bugs.
///
/// At most one bug is on at a time, for all threads in the process. Tests that switch bugs on therefore run alone in their
/// process.
#[macro_export]
macro_rules! planted_bugs {
    ($($(#[$doc:meta])* $bug:ident,)*) => {
        /// A bug that a test can switch on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum PlantedBug {
            $($(#[$doc])* $bug,)*
        }

        /// Position in [`PlantedBug::ALL`] of the bug that is on.
        static ACTIVE_BUG: ::std::sync::atomic::AtomicUsize = ::std::sync::atomic::AtomicUsize::new(usize::MAX);

        impl PlantedBug {
            /// Every bug, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$bug,)*];

            /// Switches this bug on and the previous one off.
            #[cfg(feature = "planted-bugs")]
            pub fn switch_on(self) {
                ACTIVE_BUG.store(self as usize, ::std::sync::atomic::Ordering::Relaxed);
            }

            #[inline(always)]
            pub(crate) fn is_on(self) -> bool {
                cfg!(feature = "planted-bugs")
                    && ACTIVE_BUG.load(::std::sync::atomic::Ordering::Relaxed) == self as usize
            }
        }
    };
}

/// Makes a mistake if a test has switched the named bug on. Readers of the product can skip every such line.
///
/// - `planted_bug!(VoteNotSynced => return Ok(()));` runs a statement.
/// - `planted_bug!(TimeGoesBack => let now_ms = stamp_ms);` replaces the value of an existing variable.
#[macro_export]
#[expect(clippy::crate_in_macro_def, reason = "each crate has its own list of bugs")]
macro_rules! planted_bug {
    ($bug:ident => let $variable:ident = $wrong_value:expr) => {
        let $variable = if crate::planted_bugs::PlantedBug::$bug.is_on() { $wrong_value } else { $variable };
    };
    ($bug:ident => $mistake:expr) => {
        if crate::planted_bugs::PlantedBug::$bug.is_on() {
            $mistake;
        }
    };
}
