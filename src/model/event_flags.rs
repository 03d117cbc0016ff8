//! The setting that selects keyspace events, in the notation of Redis's `notify-keyspace-events`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A class of keyspace events, or a kind of channel for them. The discriminant is the number of its stored bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventFlag {
    /// Commands on keys of any type, such as `DEL`.
    Generic,
    /// Commands on strings.
    String,
    /// Commands on lists.
    List,
    /// Commands on sets.
    Set,
    /// Commands on hashes.
    Hash,
    /// Commands on sorted sets.
    SortedSet,
    /// The expiry of a key.
    Expired,
    /// The eviction of a key.
    Evicted,
    /// Commands on streams.
    Stream,
    /// The events of Redis modules, which never occur here.
    Module,
    /// The creation of a key.
    New,
    /// The channels that are named after keys.
    KeyspaceChannel,
    /// The channels that are named after events.
    KeyeventChannel,
    /// A read of an absent key.
    KeyMiss,
}

/// The letter of each flag, in the order in which Redis lists them.
const LETTERS: &str = "g$lshzxetdnKEm";
/// The bits of the classes for which the letter `A` stands.
const ALL_CLASSES: u16 = (1 << EventFlag::New as u16) - 1;

/// A set of [`EventFlag`] values. The default is empty, which turns the events off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventFlags(u16);

impl EventFlags {
    /// Parses a list of letters. Returns `None` if a letter is unknown.
    pub fn parse(letters: &[u8]) -> Option<Self> {
        let mut bits = 0;
        for letter in letters {
            bits |= if *letter == b'A' { ALL_CLASSES } else { 1 << LETTERS.bytes().position(|one| one == *letter)? };
        }
        Some(Self(bits))
    }

    /// Checks whether a flag is set.
    pub fn contains(self, flag: EventFlag) -> bool {
        self.0 & (1 << flag as u16) != 0
    }

    /// Checks whether events have any channel.
    pub fn is_on(self) -> bool {
        self.contains(EventFlag::KeyspaceChannel) || self.contains(EventFlag::KeyeventChannel)
    }

    /// Checks whether the events of a class are published.
    pub fn publishes(self, class: EventFlag) -> bool {
        self.is_on() && self.contains(class)
    }
}

impl fmt::Display for EventFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bits = self.0;
        if bits & ALL_CLASSES == ALL_CLASSES {
            // Redis 7.0 also omits `n` here, so a client that extends the reported value would turn that class off.
            f.write_str("A")?;
            bits &= !ALL_CLASSES;
        }
        for (bit, letter) in LETTERS.chars().enumerate() {
            if bits & (1 << bit) != 0 {
                write!(f, "{letter}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_normalized() {
        for (given, shown) in [("", ""), ("Egx", "gxE"), ("KA", "AK"), ("mKnA", "AnKm"), ("g$lshzxetdEE", "AE")] {
            assert_eq!(EventFlags::parse(given.as_bytes()).unwrap().to_string(), shown);
        }
        assert_eq!(EventFlags::parse(b"KEq"), None);
        assert_eq!(EventFlags::parse(b"xm"), Some(EventFlags((1 << 6) | (1 << EventFlag::KeyMiss as u16))));
        assert!(!EventFlags::parse(b"A").unwrap().publishes(EventFlag::Generic));
    }
}
