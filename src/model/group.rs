//! Key groups. In a namespace that has them, all keys with the same hash tag are in the same partition.

/// Returns a key's hash tag by the rule of Redis Cluster: the text between the first `{` and the next `}`, unless it is
/// empty.
///
/// If a prefix has a tag, every key with that prefix has the same one.
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|byte| *byte == b'{')?;
    let inside = &key[open + 1..];
    let length = inside.iter().position(|byte| *byte == b'}')?;
    (length > 0).then(|| &inside[..length])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_follow_the_rule_of_redis() {
        for (key, tag) in [
            ("order:{ann}:1", Some("ann")),
            ("{a}{b}", Some("a")),
            ("a{{b}}", Some("{b")),
            ("}a{b}", Some("b")),
            ("a{}{b}", None),
            ("a{b", None),
            ("plain", None),
        ] {
            assert_eq!(hash_tag(key.as_bytes()), tag.map(str::as_bytes), "{key}");
        }
    }
}
