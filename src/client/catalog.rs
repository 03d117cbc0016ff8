//! Administrative requests for the cluster catalog, which holds the namespaces that are managed at run time.

use std::sync::Arc;

use dynamomini_model::types::{Namespace, NodeName};
use dynamomini_placement::catalog::{Catalog, CatalogChange, CatalogError, NamespaceSettings};
use dynamomini_transport::TlsMaterial;
use dynamomini_transport::identity::KeyHash;
use dynamomini_wire::catalog::{CatalogOutcome, CatalogReply, CatalogRequest, NamespacesReport};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request};

use crate::call::unexpected;
use crate::{Client, ClientError};

const LOG_TARGET: &str = "dynamomini::client::catalog";

/// Namespaces.
impl Client {
    /// Lists the namespaces known to one node. The request goes to the pinned node if there is one, and otherwise to
    /// any available node.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn namespaces(&self) -> Result<NamespacesReport, ClientError> {
        self.namespaces_on(&self.responsive_node().await?).await
    }

    /// Like [`Client::namespaces`], for the given node.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond.
    #[doc(hidden)]
    pub async fn namespaces_on(&self, node: &NodeName) -> Result<NamespacesReport, ClientError> {
        match self.catalog_request(node, CatalogRequest::Namespaces).await? {
            CatalogReply::Namespaces(report) => Ok(report),
            _ => Err(unexpected()),
        }
    }

    /// Creates an empty namespace with `n` replicas of each key. If `n` is `None`, the replica count of the default
    /// namespace is used. The namespace is usable when this returns. Requires an administrator certificate.
    ///
    /// # Errors
    /// Fails if the namespace exists, the settings are invalid, or no majority agreed.
    /// If no majority agreed in time or the response is lost, the change may still take effect.
    pub async fn create_namespace(
        &self,
        namespace: Namespace,
        n: Option<u8>,
        settings: NamespaceSettings,
    ) -> Result<CatalogOutcome, ClientError> {
        self.change_catalog(CatalogChange::CreateNamespace { namespace, like: None, n, settings }).await
    }

    /// Changes the settings of a namespace. From then on, the nodes ignore the settings for this namespace in their
    /// configuration files. Use [`Client::change_layout`] to change the replication factor. Requires an administrator
    /// certificate.
    ///
    /// # Errors
    /// Fails if the namespace does not exist. The other errors are those of [`Client::create_namespace`].
    pub async fn alter_namespace(
        &self,
        namespace: Namespace,
        settings: NamespaceSettings,
    ) -> Result<CatalogOutcome, ClientError> {
        self.change_catalog(CatalogChange::AlterNamespace { namespace, settings }).await
    }

    /// Drops a namespace. Its data becomes unreachable at once, and the nodes delete it in the background. Requires an
    /// administrator certificate.
    ///
    /// # Errors
    /// Fails if the namespace does not exist or is the default namespace. The other errors are those of
    /// [`Client::create_namespace`].
    pub async fn drop_namespace(&self, namespace: Namespace) -> Result<CatalogOutcome, ClientError> {
        // With the keyspace, a request that is delayed cannot drop a later namespace of the same name.
        let node = self.responsive_node().await?;
        let known = self.namespaces_on(&node).await?.namespaces.into_iter().find(|info| info.name == namespace);
        let keyspace = known.map(|info| info.keyspace);
        self.change_catalog_on(&node, CatalogChange::DropNamespace { namespace, keyspace }).await
    }

    /// Returns the catalog of the pinned node or of any available node. Requires an administrator certificate.
    ///
    /// # Errors
    /// Fails like [`Client::namespaces`].
    #[doc(hidden)]
    pub async fn catalog(&self) -> Result<Arc<Catalog>, ClientError> {
        self.catalog_on(&self.responsive_node().await?).await
    }

    /// Like [`Client::catalog`], for the given node.
    ///
    /// # Errors
    /// Fails if the node is unknown or does not respond.
    #[doc(hidden)]
    pub async fn catalog_on(&self, node: &NodeName) -> Result<Arc<Catalog>, ClientError> {
        match self.catalog_request(node, CatalogRequest::Show).await? {
            CatalogReply::Show(catalog) => Ok(catalog),
            _ => Err(unexpected()),
        }
    }

    /// Returns the hash of the public key that a node presents, or `None` if the node cannot be reached.
    #[doc(hidden)]
    pub async fn key_hash_of(&self, node: &NodeName) -> Option<KeyHash> {
        let link = self.routes().table()?.target_by_name(node)?.link.clone();
        link.connection(self.deadline(None)).await.ok()?.peer().key_hash()
    }

    /// Returns the client's certificates and trusted CAs.
    #[doc(hidden)]
    pub fn tls_material(&self) -> Arc<TlsMaterial> {
        self.routes().endpoint().trust().material()
    }

    /// Changes the catalog through the pinned node or any available node. Requires an administrator certificate.
    ///
    /// # Errors
    /// Fails like [`Client::create_namespace`].
    #[doc(hidden)]
    pub async fn change_catalog(&self, change: CatalogChange) -> Result<CatalogOutcome, ClientError> {
        self.change_catalog_on(&self.responsive_node().await?, change).await
    }

    /// Like [`Client::change_catalog`], but sends the change to `node`, which proposes it to the other nodes.
    ///
    /// # Errors
    /// Fails like [`Client::create_namespace`].
    #[doc(hidden)]
    pub async fn change_catalog_on(
        &self,
        node: &NodeName,
        change: CatalogChange,
    ) -> Result<CatalogOutcome, ClientError> {
        let outcome = match self.catalog_request(node, CatalogRequest::Change(change)).await? {
            CatalogReply::Changed(outcome) => outcome,
            CatalogReply::Impossible(CatalogError::Limit(text)) => {
                return Err(ClientError::Rejected(ServeError::Limit(text.into())));
            }
            CatalogReply::Impossible(error) => {
                return Err(ClientError::Rejected(ServeError::Invalid(error.to_string())));
            }
            _ => return Err(unexpected()),
        };

        // Fetch the new view now, so that the next request goes directly to an owner of its key. If this fails, the
        // background long poll fetches the view later.
        match self.request_node(node, Request::View).await {
            Ok(Reply::View(info, catalog)) => drop(self.routes().install_view(info, catalog).await?),
            _ => tracing::debug!(
                target: LOG_TARGET, %node,
                "failed to refresh the cluster view after changing the catalog"
            ),
        }
        Ok(outcome)
    }

    async fn catalog_request(&self, node: &NodeName, request: CatalogRequest) -> Result<CatalogReply, ClientError> {
        match self.request_node(node, Request::Catalog(request)).await? {
            Reply::Catalog(reply) => Ok(reply),
            _ => Err(unexpected()),
        }
    }
}
