//! Each node has a shopper that reaches only that node, as on one side of a partition. The shoppers add items to carts with
//! `update`. The liveness checker requires that to succeed wherever W nodes are reachable, and no item may be lost.

use std::cell::{Cell, RefCell};

use dynamomini::client::{Client, GetOptions, Json, OrMap, SetOptions, Typed};
use dynamomini::types::Consistency;
use futures_util::future::join_all;
use rand::RngExt;

use crate::cluster::Cluster;
use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, RoundResult, Verdict, ensure};
use crate::swarm::journal::{Entry, Journal};
use crate::swarm::plan::{Plan, SHARED, namespace};

/// The number of carts. It is so large that some have no owner on the smaller side of a partition.
const CARTS: usize = 32;
/// The shopper of a node is the client with this number plus that of the node.
const FIRST_CLIENT: usize = 60;
/// The average number of shoppers that add an item in a burst.
const SHOPPERS_PER_BURST: u32 = 2;

type Carts = Typed<Json<OrMap<u64, ()>>>;

pub(crate) struct Updates {
    /// The handle of each node's shopper, in the order of the nodes.
    shoppers: Vec<Carts>,
    verifier: Carts,
    journal: Journal,
    next_item: Cell<u64>,
    /// The acknowledged items, each with the number of its cart.
    added: RefCell<Vec<(usize, u64)>>,
}

fn carts(client: &Client) -> Carts {
    client.in_namespace(namespace(SHARED)).json().mergeable()
}

fn key(cart: usize) -> String {
    format!("cart {cart}")
}

impl Updates {
    pub(crate) async fn new(plan: &Plan, cluster: &Cluster, client: &Client, journal: &Journal) -> Self {
        let mut shoppers = Vec::new();
        for node in 1..=plan.nodes() {
            shoppers.push(carts(&cluster.pinned(FIRST_CLIENT + node, node).await));
        }
        Self {
            shoppers,
            verifier: carts(client),
            journal: journal.clone(),
            next_item: Cell::new(0),
            added: RefCell::default(),
        }
    }

    async fn shop(&self, round: &Round, node: usize) {
        let mut rng = round.rng(&format!("updates at n{node}"));
        while round.next_burst(&mut rng).await {
            if rng.random_ratio(SHOPPERS_PER_BURST, u32::try_from(self.shoppers.len()).unwrap()) {
                self.add_item(node, rng.random_range(0..CARTS)).await;
            }
        }
    }

    async fn add_item(&self, node: usize, cart: usize) {
        let item = self.next_item.replace(self.next_item.get() + 1);
        let entry = Entry {
            keys: vec![key(cart)],
            client_host: Some(100 + FIRST_CLIENT + node),
            is_mergeable: true,
            ..self.journal.begin(node, &format!("{SHARED}:"), &format!("update of {}", key(cart)))
        };
        let options = SetOptions::default().timeout(CLIENT_TIMEOUT);
        let result = self.shoppers[node - 1].update_with(key(cart), options, |cart| cart.insert(item, ())).await;
        if result.is_ok() {
            self.added.borrow_mut().push((cart, item));
        }
        let error = result.err().map(|error| error.to_string());
        self.journal.record(Entry { completed: self.journal.now(), error, ..entry });
    }
}

impl Application for Updates {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        let this = &*self;
        Box::pin(async move {
            join_all((1..=this.shoppers.len()).map(|node| this.shop(round, node))).await;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            for number in 0..CARTS {
                let read =
                    async || self.verifier.get_with(key(number), GetOptions::default().r(Consistency::All)).await;
                let cart = round.retry("read a cart", read).await?.unwrap_or_default();
                for (_, item) in self.added.get_mut().iter().filter(|(other, _)| *other == number) {
                    ensure(cart.contains_key(item), || format!("{} has lost item {item}: {cart:?}", key(number)))?;
                }
            }
            Ok(())
        })
    }
}
