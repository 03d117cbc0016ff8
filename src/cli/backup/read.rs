//! Reading backups: blocks of files, and keys in order across the backups that build on each other.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;

use crate::backup::{
    About, Digest, Entry, FILE_HEAD, Fault, HEAD, Head, Kind, Position, check_file_head, entries, newest,
};
use crate::cli::backup::folder;
use crate::cli::backup::folder::Run;
use crate::cli::connect::escape;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::version::Siblings;

/// The blocks of one file.
pub(super) struct Blocks {
    from: Box<dyn Read + Send>,
    name: String,
    /// Of what was read.
    digest: Digest,
    /// How much that is.
    pub(super) bytes: u64,
    begun: bool,
}

impl Blocks {
    fn new(from: impl Read + Send + 'static, name: String) -> Self {
        Self { from: Box::new(BufReader::new(from)), name, digest: Digest::default(), bytes: 0, begun: false }
    }

    /// Opens a file.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::open(path).with_context(|| format!("{} cannot be read", path.display()))?;
        Ok(Self::new(file, path.display().to_string()))
    }

    /// So many bytes; `None` when there are fewer.
    fn take(&mut self, count: usize) -> anyhow::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let most = u64::try_from(count)?;
        let read = self.from.by_ref().take(most).read_to_end(&mut bytes);
        read.with_context(|| format!("{} cannot be read", self.name))?;
        self.digest.add(&bytes);
        self.bytes += u64::try_from(bytes.len())?;
        Ok((bytes.len() == count).then_some(bytes))
    }

    /// The next block, or what is wrong with it.
    pub(super) fn next(&mut self) -> anyhow::Result<Result<(Kind, Bytes), Fault>> {
        if !std::mem::replace(&mut self.begun, true) {
            let head = self.take(FILE_HEAD)?.and_then(|head| head.try_into().ok());
            if let Err(fault) = head.ok_or(Fault::Short).and_then(|head| check_file_head(&head)) {
                return Ok(Err(fault));
            }
        }
        let head = self.take(HEAD)?.and_then(|head| head.try_into().ok());
        let head = match head.ok_or(Fault::Short).and_then(|head| Head::read(&head)) {
            Ok(head) => head,
            Err(fault) => return Ok(Err(fault)),
        };
        let Some(body) = self.take(head.packed)? else { return Ok(Err(Fault::Short)) };
        Ok(head.open(body.into()).map(|plain| (head.kind, plain)))
    }

    /// What the file belongs to, which its first block says.
    fn about(&mut self) -> anyhow::Result<About> {
        let about = match self.next()? {
            Ok((Kind::About, plain)) => serde_json::from_slice(&plain).map_err(|error| anyhow!(error)),
            Ok(_) => Err(anyhow!("it does not say what it belongs to")),
            Err(fault) => Err(anyhow!(fault)),
        };
        about.with_context(|| format!("{} cannot be restored", self.name))
    }

    /// The SHA-256 of the file, which is read to its end.
    pub(super) fn digest(mut self) -> io::Result<(u64, String)> {
        let mut piece = vec![0; 64 * 1024];
        loop {
            match self.from.read(&mut piece)? {
                0 => return Ok((self.bytes, self.digest.text())),
                read => {
                    self.digest.add(&piece[..read]);
                    self.bytes += read as u64;
                }
            }
        }
    }
}

/// Something that could not be read, and was passed over.
pub(crate) struct Damage {
    pub(crate) file: String,
    /// What is wrong with it.
    pub(crate) why: String,
}

/// A key with its record.
pub(crate) struct Saved {
    pub(crate) position: Position,
    /// The key as storages have it.
    pub(crate) stored: Bytes,
    /// The record, with the checksums of the cluster that it was read from.
    pub(crate) record: Bytes,
    /// What it says.
    pub(crate) state: Siblings,
}

/// The keys of one backup, in order.
struct Layer {
    files: VecDeque<PathBuf>,
    open: Option<Blocks>,
    ready: VecDeque<(Position, Entry)>,
}

/// Backups that build on each other, read as one.
pub(crate) struct Source {
    /// What the latest says of itself.
    pub(crate) about: About,
    /// The hashes of the cluster that they are of.
    pub(crate) hash: ClusterHash,
    /// The latest first.
    layers: Vec<Layer>,
    /// Whether damage is passed over.
    force: bool,
    /// What was.
    pub(crate) damages: Vec<Damage>,
}

impl Source {
    /// Opens a folder of backups as of the one with this number, by default the last; or a single file, or standard
    /// input for `-`.
    pub(crate) fn open(place: &Path, number: Option<u32>, force: bool) -> anyhow::Result<Self> {
        if place.is_dir() {
            return Ok(Self::of(&folder::chain(place, number)?, force));
        }
        if number.is_some() {
            bail!("--run goes with a folder of backups, and {} is none", place.display());
        }
        let mut blocks = match place == Path::new("-") {
            true => Blocks::new(io::stdin(), "standard input".to_owned()),
            false => Blocks::open(place)?,
        };
        let about = blocks.about()?;
        let layer = Layer { files: VecDeque::new(), open: Some(blocks), ready: VecDeque::new() };
        Ok(Self::new(about, vec![layer], force))
    }

    /// These backups, the latest first, of which there is one at least.
    pub(super) fn of(runs: &[Run], force: bool) -> Self {
        let layer = |run: &Run| Layer {
            files: run.manifest.files.iter().map(|file| run.path.join(&file.name)).collect(),
            open: None,
            ready: VecDeque::new(),
        };
        Self::new(runs[0].manifest.about.clone(), runs.iter().map(layer).collect(), force)
    }

    fn new(about: About, layers: Vec<Layer>, force: bool) -> Self {
        let hash = ClusterHash::new(&about.cluster);
        Self { about, hash, layers, force, damages: Vec::new() }
    }

    /// Has each layer know its next key.
    fn look(&mut self) -> anyhow::Result<()> {
        for at in 0..self.layers.len() {
            while self.layers[at].ready.is_empty() && self.read_on(at)? {}
        }
        Ok(())
    }

    /// Reads the next block of a layer. False at its end.
    fn read_on(&mut self, at: usize) -> anyhow::Result<bool> {
        let layer = &mut self.layers[at];
        let mut blocks = match layer.open.take() {
            Some(blocks) => blocks,
            None => {
                let Some(path) = layer.files.pop_front() else { return Ok(false) };
                match Blocks::open(&path) {
                    Ok(blocks) => blocks,
                    Err(error) => return self.pass_over(path.display().to_string(), format!("{error:#}")),
                }
            }
        };
        let name = blocks.name.clone();
        let block = match blocks.next() {
            Ok(block) => block,
            Err(error) => return self.pass_over(name, format!("{error:#}")),
        };
        let fault = match block {
            Ok((Kind::End, _)) => return Ok(true),
            Ok((Kind::About, _)) => None,
            Ok((Kind::Records, plain)) => match entries(&plain) {
                Ok(entries) => {
                    let place =
                        |entry: Entry| Some((Position::of(&self.hash, self.about.partitions, &entry.key.0)?, entry));
                    layer.ready.extend(entries.into_iter().filter_map(place));
                    None
                }
                Err(fault) => Some(fault),
            },
            Err(fault) => Some(fault),
        };
        if fault.as_ref().is_none_or(|fault| *fault == Fault::Block) {
            layer.open = Some(blocks);
        }
        match fault {
            None => Ok(true),
            Some(fault) => self.pass_over(name, fault.to_string()),
        }
    }

    /// Notes what cannot be read, or fails. True, since there may be more behind it.
    pub(crate) fn pass_over(&mut self, file: String, why: String) -> anyhow::Result<bool> {
        if !self.force {
            bail!("{file}: {why}. With --force, what cannot be read is passed over");
        }
        self.damages.push(Damage { file, why });
        Ok(true)
    }

    /// The place of the next key; `None` at the end.
    pub(super) fn peek(&mut self) -> anyhow::Result<Option<&Position>> {
        self.look()?;
        Ok(self.layers.iter().filter_map(|layer| layer.ready.front()).map(|(position, _)| position).min())
    }

    /// The next record among the keys that are wanted.
    pub(crate) fn next_record(&mut self, wants: impl Fn(&Position) -> bool) -> anyhow::Result<Option<Saved>> {
        while let Some((position, entry)) = self.next()? {
            let Some(record) = entry.record.filter(|_| wants(&position)) else { continue };
            match record::decode(&self.hash, &entry.key, &record.0) {
                Ok(state) => return Ok(Some(Saved { position, stored: entry.key.0, record: record.0, state })),
                Err(error) => {
                    let key = format!("key {} of namespace {}", escape(&position.key), position.namespace);
                    self.pass_over(key, error.to_string())?;
                }
            }
        }
        Ok(None)
    }

    /// The next key with what the latest backup that has it says, which may be that it is gone.
    pub(super) fn next(&mut self) -> anyhow::Result<Option<(Position, Entry)>> {
        self.look()?;
        let heads: Vec<Option<&Position>> =
            self.layers.iter().map(|layer| layer.ready.front().map(|(position, _)| position)).collect();
        let mut found = None;
        for at in newest(&heads) {
            let next = self.layers[at].ready.pop_front();
            found = found.or(next);
        }
        Ok(found)
    }
}
