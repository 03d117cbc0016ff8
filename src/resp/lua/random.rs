//! `math.random` and `math.randomseed`. The random number generator is reseeded for every run of a script.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use mlua::Error;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::resp::lua::library::{Call, Library};

#[derive(Debug, Default)]
pub(super) struct Random {
    seed: Cell<u64>,
    /// Created on first use, because most scripts need no random numbers.
    generator: RefCell<Option<StdRng>>,
}

impl Random {
    pub(super) fn reseed(&self, seed: u64) {
        self.seed.set(seed);
        self.generator.replace(None);
    }

    fn draw(&self, call: &Call<'_>) -> mlua::Result<f64> {
        let mut generator = self.generator.borrow_mut();
        let generator = generator.get_or_insert_with(|| StdRng::seed_from_u64(self.seed.get()));
        let range = match call.args.len() {
            0 => return Ok(generator.random_range(0.0..1.0)),
            1 => 1..=call.integer(1)?,
            2 => call.integer(1)?..=call.integer(2)?,
            _ => return Err(Error::runtime("wrong number of arguments")),
        };
        if range.is_empty() {
            return Err(call.bad_argument(call.args.len(), "interval is empty"));
        }
        Ok(generator.random_range(range) as f64)
    }
}

pub(super) fn define(math: &Library<'_>) -> mlua::Result<Rc<Random>> {
    let random = Rc::new(Random::default());
    let (for_drawing, for_seeding) = (random.clone(), random.clone());
    math.define("random", move |call| for_drawing.draw(&call))?;
    math.define("randomseed", move |call| call.integer(1).map(|seed| for_seeding.reseed(seed.cast_unsigned())))?;
    Ok(random)
}
