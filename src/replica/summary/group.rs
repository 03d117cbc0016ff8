//! Finds the key group that dominates a partition, without a counter for each group.
//!
//! This is the majority vote of Boyer and Moore, weighted by size: the growth of any other group cancels as much of the
//! candidate's lead, and replaces the candidate once the lead is used up.

/// The group that is likely to be the largest.
#[derive(Debug, Default)]
pub(super) struct LeadingGroup {
    tag: Box<[u8]>,
    /// A lower bound for the size of the group's records.
    lead: u64,
}

impl LeadingGroup {
    /// Accounts for a record of a group whose size changes. An absent record has the size 0.
    pub(super) fn update(&mut self, tag: &[u8], old_bytes: u64, new_bytes: u64) {
        let growth = new_bytes.saturating_sub(old_bytes);
        if *self.tag == *tag {
            self.lead = (self.lead + new_bytes).saturating_sub(old_bytes);
        } else if growth <= self.lead {
            self.lead -= growth;
        } else {
            *self = Self { tag: tag.into(), lead: growth - self.lead };
        }
    }

    pub(super) fn tag(&self) -> &[u8] {
        &self.tag
    }

    /// Returns a lower bound for the size of the group.
    pub(super) fn bytes(&self) -> u64 {
        self.lead
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn overwrites_of_other_groups_keep_the_lead() {
        let mut leading = LeadingGroup::default();
        leading.update(b"small", 0, 10);
        leading.update(b"large", 0, 500);
        for _ in 0..100 {
            leading.update(b"small", 10, 10);
        }
        assert_eq!((leading.tag(), leading.bytes()), (&b"large"[..], 490));
    }

    proptest! {
        #[test]
        fn size_is_never_overstated(changes in prop::collection::vec((0..3_usize, 0..3_usize, 0..50_u64), 1..60)) {
            let tags: [&[u8]; 3] = [b"a", b"b", b"c"];
            let mut sizes = [[0; 3]; 3];
            let mut leading = LeadingGroup::default();
            for (group, record, size) in changes {
                leading.update(tags[group], std::mem::replace(&mut sizes[group][record], size), size);
                let actual = tags.iter().position(|tag| *tag == leading.tag()).map_or(0, |index| sizes[index].iter().sum());
                prop_assert!(leading.bytes() <= actual);
            }
        }
    }
}
