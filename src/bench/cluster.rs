//! Runs benchmark operations against a cluster through the client library.

use std::sync::Arc;

use dynamomini_client::{CausalContext, Client, ClientError, Found, GetOptions, PutOptions, ScanOptions};
use dynamomini_model::types::Consistency;
use dynamomini_wire::error::ServeError;

use crate::contexts::{ContextCache, WritePlan};
use crate::data;
use crate::mix::OperationKind;
use crate::target::{OperationError, OperationOutcome, Target};
use crate::workload::Operation;

/// One client of a cluster.
#[derive(Debug)]
pub struct ClusterTarget {
    pub client: Client,
    pub r: Option<Consistency>,
    pub w: Option<Consistency>,
    /// `None` if writes carry no causal context.
    pub contexts: Option<Arc<ContextCache>>,
}

impl Target for ClusterTarget {
    async fn perform(&self, operation: Operation) -> Result<OperationOutcome, OperationError> {
        match operation.kind {
            OperationKind::Get => self.get(&operation).await.map(|(_, outcome)| outcome),
            OperationKind::Put | OperationKind::Insert => self.put(operation).await,
            OperationKind::Scan => self.scan(operation).await,
            OperationKind::ReadModifyWrite => {
                let (found, outcome) = self.get(&operation).await?;
                self.write(operation, found.context).await?;
                Ok(outcome)
            }
        }
    }
}

impl ClusterTarget {
    async fn get(&self, operation: &Operation) -> Result<(Found, OperationOutcome), OperationError> {
        let options = GetOptions { r: self.r, ..GetOptions::default() };
        let found = self.client.get_with(operation.key.clone(), options).await.map_err(classify_error)?;
        if let Some(contexts) = &self.contexts {
            contexts.record_read(operation.number, &found.context);
        }
        if found.siblings.iter().any(|sibling| !data::belongs_to(operation.number, &sibling.value)) {
            let text = format!("key {} returned a value that bench never wrote under it", operation.number);
            return Err(OperationError { kind: "wrong-value", message: text });
        }
        let outcome = OperationOutcome {
            missing: !found.exists(),
            siblings: found.siblings.len() > 1,
            ..OperationOutcome::default()
        };
        Ok((found, outcome))
    }

    async fn put(&self, operation: Operation) -> Result<OperationOutcome, OperationError> {
        let Some(contexts) = &self.contexts else {
            return self.write(operation, CausalContext::default()).await.map(|_| OperationOutcome::default());
        };
        let number = operation.number;
        let WritePlan { context, read_first } = contexts.begin_write(number);
        let written = async {
            let context = if read_first { self.get(&operation).await?.0.context } else { context };
            self.write(operation, context).await
        }
        .await;
        contexts.end_write(number, written.as_ref().ok());
        written.map(|_| OperationOutcome { read_first, ..OperationOutcome::default() })
    }

    async fn write(&self, operation: Operation, context: CausalContext) -> Result<CausalContext, OperationError> {
        let options = PutOptions { context, w: self.w, ..PutOptions::default() };
        let written = self.client.put(operation.key, operation.value, options).await.map_err(classify_error)?;
        Ok(written.context)
    }

    async fn scan(&self, operation: Operation) -> Result<OperationOutcome, OperationError> {
        let page = u32::try_from(operation.limit).unwrap_or(u32::MAX);
        let options = ScanOptions { r: self.r, page, ..ScanOptions::default() };
        let mut scan = self.client.scan(operation.key, options);
        let mut count = 0;
        let mut outcome = OperationOutcome::default();
        while count < operation.limit
            && let Some((_, found)) = scan.next().await.map_err(classify_error)?
        {
            count += 1;
            outcome.siblings |= found.siblings.len() > 1;
        }
        outcome.missing = count == 0;
        Ok(outcome)
    }
}

/// Classifies a client error for the report.
pub(crate) fn classify_error(error: ClientError) -> OperationError {
    let kind = match &error {
        ClientError::Quorum(_) => "quorum",
        ClientError::Unreachable(unreachable) if unreachable.timed_out => "timeout",
        ClientError::Unreachable(_) => "unreachable",
        ClientError::Rejected(ServeError::Limit(_)) => "limit",
        ClientError::Rejected(ServeError::Forbidden(_)) => "forbidden",
        ClientError::Rejected(ServeError::Deadline(_)) => "timeout",
        ClientError::Uncertain(_) => "uncertain",
        ClientError::Refused(_) => "refused",
        other if other.is_retryable() => "unavailable",
        _ => "rejected",
    };
    OperationError { kind, message: error.to_string() }
}
