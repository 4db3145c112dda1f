//! Urgency levels for gets.

use crate::router;

/// Order in which gets use a device: the most urgent first, and among equals the one with the earliest deadline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Urgency {
    /// No caller waits for the block yet, as with a prefetch.
    Background,
    /// An ordinary get.
    #[default]
    Normal,
    /// A get that overtakes others, as when a user waits for the first token.
    Urgent,
}

impl Urgency {
    /// Every urgency, the most urgent first.
    pub const ALL: [Self; 3] = [Self::Urgent, Self::Normal, Self::Background];

    /// Returns the wire number. It is zero for [`Urgency::Normal`].
    pub const fn to_wire(self) -> u8 {
        match self {
            Self::Normal => 0,
            Self::Urgent => 1,
            Self::Background => 2,
        }
    }

    /// Reads the wire number; `None` if a newer version added the number.
    pub const fn from_wire(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Normal),
            1 => Some(Self::Urgent),
            2 => Some(Self::Background),
            _ => None,
        }
    }
}

impl From<Urgency> for router::Urgency {
    fn from(urgency: Urgency) -> Self {
        match urgency {
            Urgency::Normal => Self::Normal,
            Urgency::Urgent => Self::Urgent,
            Urgency::Background => Self::Background,
        }
    }
}

impl From<router::Urgency> for Urgency {
    fn from(urgency: router::Urgency) -> Self {
        match urgency {
            router::Urgency::Normal => Self::Normal,
            router::Urgency::Urgent => Self::Urgent,
            router::Urgency::Background => Self::Background,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgencies_round_trip_and_are_ordered() {
        for urgency in Urgency::ALL {
            assert_eq!(Urgency::from_wire(urgency.to_wire()), Some(urgency));
            assert_eq!(Urgency::from(router::Urgency::from(urgency)), urgency);
        }
        assert_eq!((Urgency::from_wire(3), Urgency::default().to_wire()), (None, 0));
        assert!(Urgency::ALL.is_sorted_by(|a, b| a > b));
    }
}
