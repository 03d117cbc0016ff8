//! An administrator rotates the password of a Redis user in each round. Afterwards, every node must accept the new
//! password and none of the earlier ones.

use dynamomini::client::Client;
use dynamomini_placement::catalog::CatalogChange;
use dynamomini_placement::catalog::password::{PasswordDigest, PasswordHash};
use dynamomini_placement::catalog::users::{User, UserChange};
use rand::RngExt;

use crate::cluster::Cluster;
use crate::linearizability::workload::Servers;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, call, ensure};

/// The user, whom the users file lists without a password.
const NAME: &str = "app";

pub(super) struct Users {
    admin: Client,
    listeners: Listeners,
    /// The number of the current password.
    current: usize,
}

impl Users {
    pub(super) fn new(cluster: &Cluster, admin: &Client) -> Self {
        Self { admin: admin.clone(), listeners: cluster.listeners.clone(), current: 0 }
    }
}

fn hash(number: usize) -> PasswordHash {
    PasswordHash::new(&PasswordDigest::of(format!("password{number}").as_bytes()), [1; 16])
}

impl Application for Users {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let name = || NAME.to_owned();
            let mut changes = Vec::new();
            if self.current == 0 {
                changes
                    .push(UserChange::Add { name: name(), user: User::new(Some(hash(0)), vec!["*:get".to_owned()]) });
            }
            self.current += 1;
            changes.push(UserChange::Rotate { name: name(), password: hash(self.current), force: false });
            changes.push(UserChange::RetirePassword { name: name() });

            let mut rng = round.rng("users");
            for change in changes {
                for _ in 0..rng.random_range(1..5) {
                    round.next_burst(&mut rng).await;
                }
                let send = async || self.admin.change_catalog(CatalogChange::User(change.clone())).await;
                round.retry("change a user", send).await?;
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let members = round.retry("fetch the view", async || self.admin.refresh().await).await?;
            let is_member = |node: &usize| members.layout().members().contains_key(&crate::cluster::node(*node));
            for node in self.listeners.nodes().into_iter().filter(is_member) {
                for number in 0..=self.current {
                    let log_in =
                        async || match call(&self.listeners, node, &format!("AUTH {NAME} password{number}")).await {
                            Some(reply) if reply == Reply::ok() => Ok(true),
                            Some(reply) if reply.is_error_with("WRONGPASS") => Ok(false),
                            failure => Err(failure),
                        };
                    let is_accepted = round.retry("log in", log_in).await?;
                    ensure(is_accepted == (number == self.current), || {
                        format!("n{node} accepts password {number} of {}: {is_accepted}", self.current)
                    })?;
                }
            }
            Ok(())
        })
    }
}
