//! Planted bugs: mistakes that a test switches on, to prove that the simulations find them.
//!
//! A crate lists its bugs with [`planted_bugs!`], and checks `is_on()` in the line where the mistake would be made.
//! Without that crate's feature `planted-bugs` the result is always `false`, and the compiler removes the bug. The
//! tests call [`assert_all_found`].
//!
//! ```
//! hearth_planted_bugs::planted_bugs! {
//!     /// A deleted block stays in the cache.
//!     DeleteIgnored,
//! }
//!
//! assert!(!PlantedBug::DeleteIgnored.is_on());
//! ```

use std::fmt::Debug;

/// Defines the enum `PlantedBug` with the bugs of the calling crate.
///
/// At most one bug is on at a time, for all threads of the process. Tests that switch bugs on therefore run alone in
/// their process.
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
            /// Every bug, in the order of the list.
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

/// Calls `find` for each bug, and prints the result: the name of the simulation that found the bug.
///
/// # Panics
/// If `find` returns `None` for any bug.
#[allow(clippy::print_stdout)]
pub fn assert_all_found<B: Copy + Debug>(bugs: &[B], find: impl Fn(B) -> Option<String>) {
    let mut not_found = Vec::new();
    for &bug in bugs {
        match find(bug) {
            Some(found_by) => println!("{bug:?}: {found_by}"),
            None => not_found.push(bug),
        }
    }
    assert!(not_found.is_empty(), "no simulation finds {not_found:?}");
}
