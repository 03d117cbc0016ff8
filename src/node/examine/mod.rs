//! What a node says to whoever looks for what is wrong, and what it finds itself when it asks all others.
//!
//! Findings are made by [`crate::doctor`]; nothing here judges.

mod all;
mod explain;
mod hour;
mod key;
mod own;
mod rounds;

use std::sync::Arc;

pub(crate) use all::{activity, examination, last_examination};
pub(crate) use explain::{Explaining, unwrapped};
pub(crate) use hour::Hour;
pub(crate) use rounds::Rounds;
pub use rounds::{Activity, Examination};

use crate::node::core::Core;
use crate::replication::repair::gc;
use crate::wire::examine::{ExamineReply, ExamineRequest};
use crate::wire::rpc::{Request, ServeError};

/// Answers what somebody wants to know. Who may ask what is checked before.
pub(crate) async fn answer(core: &Arc<Core>, request: ExamineRequest) -> Result<ExamineReply, ServeError> {
    match request {
        ExamineRequest::Node => Ok(ExamineReply::Node(Box::new(own::checkup(core).await))),
        ExamineRequest::Tombstones => Ok(ExamineReply::Tombstones(gc::status(&core.repairer).into())),
        ExamineRequest::Hour => Ok(ExamineReply::Hour(core.hour.spells())),
        ExamineRequest::Key { namespace, key } => key::state(core, &namespace, &key).await.map(ExamineReply::Key),
        // The door unwraps those of administrators, so that they pass it as what they are.
        ExamineRequest::Explain(work) => {
            let verb = Request::from(work).label();
            Err(ServeError::Invalid(format!("a {verb} cannot be explained here")))
        }
    }
}

/// Keeps count of the last hour, over and over.
pub(crate) async fn record(core: Arc<Core>) {
    loop {
        core.env.tick(hour::LENGTH).await;
        core.hour.end_spell(&core.meters);
    }
}
