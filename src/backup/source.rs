//! Opens the input of an import or a batch: decompresses it, decodes its text, and detects its format.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use anyhow::{Context as _, bail};
use dynamomini_collections::rdb::DumpVersion;
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

use crate::format;
use crate::json_objects::JsonObjects;

/// The number of bytes from which the format is detected.
const SAMPLE_LEN: u64 = 4096;
const BUFFER_LEN: usize = 64 * 1024;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

const SUPPORTED_FORMATS: &str = "expected JSON objects such as {\"key\": \"k\", \"value\": \"v\"}, one per line or in an \
                                 array, with no other text before them, or a Redis dump (RDB), but not an append-only \
                                 file; JSON must be UTF-8, or UTF-16 with a byte order mark, and the only supported \
                                 compression is gzip; to read a backup, use `dynamomini backup restore`";

/// An input whose format has been detected.
pub struct Source {
    /// The name of the input in messages.
    pub(crate) name: String,
    pub(super) content: Content,
}

pub(super) enum Content {
    Json(JsonObjects),
    Dump(Box<dyn BufRead>),
}

impl Source {
    /// Opens a file, or standard input for `-`.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        if path == Path::new("-") {
            return Self::new(Box::new(io::stdin()), "standard input".to_owned());
        }
        let name = path.display().to_string();
        if path.is_dir() {
            bail!(
                "{name} is a directory; for a backup, use `dynamomini backup restore`, and for Redis's append-only \
                 files, create a dump with `BGSAVE`"
            );
        }
        let file = File::open(path).with_context(|| format!("failed to read {name}"))?;
        Self::new(Box::new(file), name)
    }

    pub(super) fn new(mut input: Box<dyn Read>, name: String) -> anyhow::Result<Self> {
        let read_error = || format!("failed to read {name}");
        let mut sample = peek(&mut input).with_context(read_error)?;
        if sample.starts_with(GZIP_MAGIC) {
            input = Box::new(Gzip(MultiGzDecoder::new(input)));
            sample = peek(&mut input).with_context(read_error)?;
        }
        if DumpVersion::from_header(&sample).is_some() {
            return Ok(Self { name, content: Content::Dump(Box::new(BufReader::with_capacity(BUFFER_LEN, input))) });
        }

        // UTF-8 passes through unchanged, so that an invalid byte fails its object instead of being replaced.
        input = Box::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input));
        let Some(layout) = format::json_layout(&peek(&mut input).with_context(read_error)?) else {
            bail!("{name} has an unsupported format; {SUPPORTED_FORMATS}");
        };
        let objects = JsonObjects::new(Box::new(BufReader::with_capacity(BUFFER_LEN, input)), layout);
        Ok(Self { name, content: Content::Json(objects) })
    }
}

/// Returns the first bytes of `input` without consuming them.
fn peek(input: &mut Box<dyn Read>) -> io::Result<Vec<u8>> {
    let mut sample = Vec::new();
    input.take(SAMPLE_LEN).read_to_end(&mut sample)?;
    let rest = std::mem::replace(input, Box::new(io::empty()));
    // A short sample means that the input has ended. Do not read from the input again in that case: a terminal reports
    // the end of input only once, and another read would block.
    *input = match (sample.len() as u64) < SAMPLE_LEN {
        true => Box::new(Cursor::new(sample.clone())),
        false => Box::new(Cursor::new(sample.clone()).chain(rest)),
    };
    Ok(sample)
}

/// A decompressor whose errors mention gzip.
struct Gzip(MultiGzDecoder<Box<dyn Read>>);

impl Read for Gzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| io::Error::new(error.kind(), format!("failed to decompress gzip: {error}")))
    }
}
