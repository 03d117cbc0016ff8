//! Each node has a shopper that reaches only that node, as on one side of a partition. The shoppers add to the quantities in
//! a few carts, and remove items. Each addition to an item is another power of four, so a quantity reveals how often it
//! includes each addition. An addition must count once, unless a removal has seen it.

use std::cell::RefCell;

use dynamomini::client::{Client, Counter, GetOptions, Json, OrMap, SetOptions, Typed};
use dynamomini::types::Consistency;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
use crate::swarm::applications::carts::{Outcome, outcome};
use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, ensure};
use crate::swarm::plan::{Plan, SHARED, namespace};

const CARTS: usize = 3;
/// The number of additions to one item. The next ones go to a new item.
const ADDITIONS_PER_ITEM: usize = 30;
/// The shopper of a node is the client with this number plus that of the node.
const FIRST_CLIENT: usize = 110;
/// The average number of shoppers that change a cart in a burst.
const SHOPPERS_PER_BURST: u32 = 2;

type Cart = OrMap<usize, Counter>;

pub(crate) struct Counters {
    shoppers: Vec<Typed<Json<Cart>>>,
    verifier: Typed<Json<Cart>>,
    /// The additions to each cart, in the order in which they began.
    additions: RefCell<[Vec<Addition>; CARTS]>,
}

#[derive(Debug)]
struct Addition {
    outcome: Outcome,
    /// The outcomes of the removals that have seen the addition.
    removals: Vec<Outcome>,
}

fn carts(client: &Client) -> Typed<Json<Cart>> {
    client.in_namespace(namespace(SHARED)).json().mergeable()
}

fn key(cart: usize) -> String {
    format!("quantities {cart}")
}

/// Returns the item and the amount of the addition with this index.
fn item_and_amount(index: usize) -> (usize, i64) {
    (index / ADDITIONS_PER_ITEM, 1 << (2 * (index % ADDITIONS_PER_ITEM)))
}

fn times_counted(cart: &Cart, index: usize) -> i64 {
    let (item, amount) = item_and_amount(index);
    cart.count(&item) / amount % 4
}

impl Counters {
    pub(crate) async fn new(plan: &Plan, cluster: &Cluster, client: &Client) -> Self {
        let mut shoppers = Vec::new();
        for node in 1..=plan.nodes() {
            shoppers.push(carts(&cluster.pinned(FIRST_CLIENT + node, node).await));
        }
        Self { shoppers, verifier: carts(client), additions: RefCell::default() }
    }

    async fn shop(&self, round: &Round, shopper: usize) {
        let mut rng = round.rng(&format!("counters of shopper {shopper}"));
        while round.next_burst(&mut rng).await {
            if rng.random_ratio(SHOPPERS_PER_BURST, u32::try_from(self.shoppers.len()).unwrap()) {
                self.change_cart(&self.shoppers[shopper], &mut rng).await;
            }
        }
    }

    async fn change_cart(&self, shopper: &Typed<Json<Cart>>, rng: &mut StdRng) {
        let cart = rng.random_range(0..CARTS);
        let options = SetOptions::default().timeout(CLIENT_TIMEOUT);
        if rng.random_ratio(1, 6) {
            let mut seen = Cart::new();
            let clear = |value: &mut Cart| {
                seen = value.clone();
                value.clear();
            };
            let result = shopper.update_with(key(cart), options, clear).await;
            for (index, addition) in self.additions.borrow_mut()[cart].iter_mut().enumerate() {
                if times_counted(&seen, index) != 0 {
                    addition.removals.push(outcome(&result));
                }
            }
            return;
        }

        // A shopper's repeated additions share their metadata, so they take another path than its first one.
        for _ in 0..rng.random_range(1..=2) {
            let index = self.additions.borrow()[cart].len();
            self.additions.borrow_mut()[cart].push(Addition { outcome: Outcome::Unknown, removals: Vec::new() });
            let (item, amount) = item_and_amount(index);
            let result = shopper.update_with(key(cart), options.clone(), |value| value.add(item, amount)).await;
            self.additions.borrow_mut()[cart][index].outcome = outcome(&result);
        }
    }
}

impl Application for Counters {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        let this = &*self;
        Box::pin(async move {
            join_all((0..this.shoppers.len()).map(|shopper| this.shop(round, shopper))).await;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            for number in 0..CARTS {
                let read =
                    async || self.verifier.get_with(key(number), GetOptions::default().r(Consistency::All)).await;
                let cart = round.retry("read the quantities", read).await?.unwrap_or_default();
                for (index, addition) in self.additions.get_mut()[number].iter().enumerate() {
                    let Addition { outcome, removals } = addition;
                    let times = times_counted(&cart, index);
                    let is_right = match times {
                        0 => *outcome != Outcome::Acknowledged || removals.iter().any(|one| *one != Outcome::Rejected),
                        1 => *outcome != Outcome::Rejected && !removals.contains(&Outcome::Acknowledged),
                        _ => false,
                    };
                    ensure(is_right, || {
                        format!("{} counts addition {index} {times} times: {addition:?}", key(number))
                    })?;
                }
            }
            Ok(())
        })
    }
}
