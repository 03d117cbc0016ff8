//! The form of all small files of a node: what kind of file it is, a checksum, and the body.
//!
//! Each kind was released with a checksum of its own, so that is the caller's to give.

/// The content of a file with this body.
pub(crate) fn wrap<const N: usize>(magic: &[u8; 8], body: &[u8], checksum: impl Fn(&[u8]) -> [u8; N]) -> Vec<u8> {
    [magic.as_slice(), &checksum(body), body].concat()
}

/// The body of a file; `None` when it is damaged, or of another kind.
pub(crate) fn body<'a, const N: usize>(
    magic: &[u8; 8],
    file: &'a [u8],
    checksum: impl Fn(&[u8]) -> [u8; N],
) -> Option<&'a [u8]> {
    let (stored, body) = file.strip_prefix(magic)?.split_first_chunk::<N>()?;
    (*stored == checksum(body)).then_some(body)
}
