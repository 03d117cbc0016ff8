//! Commands on strings that hold a HyperLogLog [sketch](crate::sketch).

use bytes::Bytes;
use dynamomini_collections::Value;

use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::sketch::{Sketch, StoredSketch};
use crate::types::strings::string;
use crate::update::{KeyState, Keys, Parsed, Write, update};

/// Decodes the sketch of a key, which is empty if the key is absent.
pub fn decode(state: KeyState) -> Result<Sketch, CommandError> {
    match string(state.value)? {
        Some(value) => Sketch::decode(StoredSketch::parse(&value)?),
        None => Ok(Sketch::default()),
    }
}

/// Adds the sketches of other keys to a sketch.
pub fn merge_all(mut sketch: Sketch, sources: Vec<KeyState>) -> Result<Sketch, CommandError> {
    let mut size = 0;
    for source in sources {
        let Some(value) = string(source.value)? else { continue };
        size += value.len();
        if size > limits::REDIS_REPLY_MAX {
            return Err(CommandError::values_too_large());
        }
        sketch.merge(StoredSketch::parse(&value)?)?;
    }
    Ok(sketch)
}

fn write(sketch: &Sketch) -> Write {
    Write::Value(Value::String(sketch.encode()))
}

pub(crate) fn pfadd(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut is_changed = current.value.is_none();
        let mut sketch = decode(current)?;
        for element in &args[2..] {
            is_changed |= sketch.add(element);
        }
        Ok((if is_changed { write(&sketch) } else { Write::Nothing }, Reply::boolean(is_changed)))
    })
}

/// Runs `PFCOUNT`. Unlike Redis, it does not cache its result in the value, because that would turn a read into a write.
pub(crate) fn pfcount(_: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    if let [state] = &states[..]
        && let Some(value) = string(state.value.clone())?
        && let Some(count) = StoredSketch::parse(&value)?.cached_count()
    {
        return Ok(Reply::Integer(count));
    }
    Ok(Reply::Integer(merge_all(Sketch::default(), states)?.count()))
}

pub(crate) fn pfmerge(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let old = keys.read(&args[1])?;
    let sources = args[2..].iter().map(|key| keys.read(key)).collect::<Result<_, _>>()?;
    let union = merge_all(decode(old.clone())?, sources)?;
    keys.write(&args[1], Some(&old), write(&union))?;
    Ok(Reply::OK)
}

/// Adds the sketch in the second argument to that of the key.
pub(crate) fn merge_sketch(args: &[Bytes]) -> Parsed<'_> {
    let other = StoredSketch::parse(&args[2])?;
    update(move |_, current| {
        let mut sketch = decode(current)?;
        sketch.merge(other)?;
        Ok((write(&sketch), Reply::OK))
    })
}
