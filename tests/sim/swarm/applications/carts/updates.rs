//! Shoppers change one mergeable cart with `update`, and count their visits with `incr`. Every item is inserted once, so
//! the outcomes of its insertion and its removals determine whether it must be in the cart.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions, Json, OrMap, Typed, TypedError};
use dynamomini::types::Consistency;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::history::Outcome;
use crate::swarm::applications::{Round, ensure};
use crate::swarm::violation::Violation;

const CART: &str = "merged cart";
const VISITS: &str = "visits";
const SHOPPERS: usize = 2;

pub(super) struct Shoppers {
    client: Client,
    carts: Typed<Json<OrMap<u64, ()>>>,
    next_item: Cell<u64>,
    items: RefCell<BTreeMap<u64, Item>>,
    increments: RefCell<Vec<Outcome>>,
}

#[derive(Debug)]
struct Item {
    insertion: Outcome,
    removals: Vec<Outcome>,
}

pub(crate) fn outcome<T>(result: &Result<T, TypedError>) -> Outcome {
    match result {
        Ok(_) => Outcome::Acknowledged,
        Err(error) if error.may_have_applied() => Outcome::Unknown,
        Err(TypedError::Client(_) | TypedError::Contended { .. }) => Outcome::Rejected,
        Err(error) => panic!("{error}"),
    }
}

impl Shoppers {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            carts: client.json().mergeable(),
            next_item: Cell::new(0),
            items: RefCell::default(),
            increments: RefCell::default(),
        }
    }

    pub(super) async fn run(&self, round: &Round) {
        let shop = async |number: usize| {
            let mut rng = round.rng(&format!("choices of shopper {number}"));
            round.drive(&format!("shopper {number}"), async || self.step(&mut rng).await).await;
        };
        join_all((0..SHOPPERS).map(shop)).await;
    }

    async fn step(&self, rng: &mut StdRng) {
        match rng.random_range(0..5) {
            0 => {
                // These calls share a request. The window outlasts the run and every clock jump.
                let window = Duration::from_secs(10_000_000);
                let results = tokio::join!(self.client.incr(VISITS, 1), self.client.incr_in_window(VISITS, 1, window));
                self.increments.borrow_mut().extend([outcome(&results.0), outcome(&results.1)]);
            }
            1 | 2 => {
                // Another shopper may see and remove the item before its insertion returns.
                let item = self.next_item.replace(self.next_item.get() + 1);
                self.items.borrow_mut().insert(item, Item { insertion: Outcome::Unknown, removals: Vec::new() });
                let result = self.carts.update(CART, |cart| cart.insert(item, ())).await;
                self.items.borrow_mut().get_mut(&item).unwrap().insertion = outcome(&result);
            }
            _ => {
                let mut chosen = None;
                let remove_one = |cart: &mut OrMap<u64, ()>| {
                    chosen = cart.keys().copied().choose(rng).filter(|_| cart.len() > 2);
                    if let Some(item) = chosen {
                        cart.remove(&item);
                    }
                };
                let result = self.carts.update(CART, remove_one).await;
                if let Some(item) = chosen {
                    self.items.borrow_mut().get_mut(&item).unwrap().removals.push(outcome(&result));
                }
            }
        }
    }

    pub(super) async fn verify(&self, round: &Round) -> Result<(), Violation> {
        let all = || GetOptions::default().r(Consistency::All);
        let cart = round.retry("read the merged cart", async || self.carts.get_with(CART, all()).await).await?;
        let counters = self.client.json::<usize>();
        let visits = round.retry("read the visits", async || counters.get_with(VISITS, all()).await).await?;

        let cart = cart.unwrap_or_default();
        for (number, item) in self.items.borrow().iter() {
            let is_right = if cart.contains_key(number) {
                item.insertion != Outcome::Rejected && !item.removals.contains(&Outcome::Acknowledged)
            } else {
                item.insertion != Outcome::Acknowledged || item.removals.iter().any(|other| *other != Outcome::Rejected)
            };
            ensure(is_right, || format!("item {number} has the history {item:?}, but the cart is {cart:?}"))?;
        }

        let count = |wanted| self.increments.borrow().iter().filter(|outcome| **outcome == wanted).count();
        let acknowledged = count(Outcome::Acknowledged);
        let possible = acknowledged..=acknowledged + count(Outcome::Unknown);
        ensure(possible.contains(&visits.unwrap_or(0)), || format!("{visits:?} visits, expected {possible:?}"))
    }
}
