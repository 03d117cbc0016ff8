//! Decodes stored state that may lack its last fields.
//!
//! Postcard has no optional fields, so a state file or system record grows only at its end. A release ignores the
//! fields that follow those it knows, and omits them when it writes the state again. Every appended field is therefore
//! optional forever.

use serde::de::DeserializeOwned;

/// The fields of a stored value that have not been decoded yet.
#[derive(Debug)]
pub struct StoredFields<'a>(&'a [u8]);

impl<'a> StoredFields<'a> {
    /// Starts at the first field of `body`.
    pub fn new(body: &'a [u8]) -> Self {
        Self(body)
    }

    /// Decodes the next field, which every format has.
    ///
    /// # Errors
    /// Fails if the field is missing or malformed.
    pub fn required<T: DeserializeOwned>(&mut self) -> postcard::Result<T> {
        let (field, rest) = postcard::take_from_bytes(self.0)?;
        self.0 = rest;
        Ok(field)
    }

    /// Decodes the next field, or returns `None` if the value ends before it.
    ///
    /// # Errors
    /// Fails if the field is malformed.
    pub fn appended<T: DeserializeOwned>(&mut self) -> postcard::Result<Option<T>> {
        if self.0.is_empty() { Ok(None) } else { self.required().map(Some) }
    }

    /// Like [`Self::appended`], but a missing field has its default value.
    ///
    /// # Errors
    /// Fails if the field is malformed.
    pub fn appended_or_default<T: DeserializeOwned + Default>(&mut self) -> postcard::Result<T> {
        self.appended().map(Option::unwrap_or_default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(body: &[u8]) -> postcard::Result<(u8, Option<String>, bool)> {
        let mut fields = StoredFields::new(body);
        Ok((fields.required()?, fields.appended()?, fields.appended_or_default()?))
    }

    #[test]
    fn appended_fields_may_be_missing_or_unknown() {
        assert_eq!(decode(b"\x07"), Ok((7, None, false)));
        assert_eq!(decode(b"\x07\x02ab"), Ok((7, Some("ab".to_owned()), false)));
        assert_eq!(decode(b"\x07\x02ab\x01 unknown"), Ok((7, Some("ab".to_owned()), true)));
    }

    #[test]
    fn partial_field_is_an_error() {
        assert!(decode(b"").is_err());
        assert!(decode(b"\x07\x02a").is_err());
    }
}
