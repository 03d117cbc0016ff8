//! The common format of a node's small files: a magic number, a checksum and a body.
//!
//! The files use different checksum algorithms, so the caller supplies the checksum
//! function.

/// Encodes a file with the given body.
pub fn wrap<const N: usize>(magic: &[u8; 8], body: &[u8], checksum: impl Fn(&[u8]) -> [u8; N]) -> Vec<u8> {
    [magic.as_slice(), &checksum(body), body].concat()
}

/// Returns the body of a file, or `None` if the magic number or the checksum does not match.
pub fn body<'a, const N: usize>(
    magic: &[u8; 8],
    file: &'a [u8],
    checksum: impl Fn(&[u8]) -> [u8; N],
) -> Option<&'a [u8]> {
    let (stored, body) = file.strip_prefix(magic)?.split_first_chunk::<N>()?;
    (*stored == checksum(body)).then_some(body)
}
