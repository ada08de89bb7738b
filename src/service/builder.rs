//! Configures and starts an HTTP service.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use super::HttpService;
use super::response::{HttpError, HttpResult, Request};
use super::router::{Router, Routes};
use crate::common::gate::Gate;
use crate::handle::Raft;
use crate::host::Host;
use crate::http::warnings::Warnings;
use crate::http::{Handler, Server, ServerConfig};
use crate::operator::{ApiConfig, Authorizer, OperatorApi, TokenList};
use crate::runtime::{BoxFuture, LONGEST, Net};
#[cfg(feature = "tls")]
use crate::tls::Tls;
use crate::typed::{Node, State};

/// Configures an [`HttpService`]. `H` is the handle that the routes receive.
///
/// `/live`, `/ready` and `/metrics` are always [served](OperatorApi::PROBE_PATHS). These paths, and
/// those of the [operator API](Self::operator_api), do not reach the routes of the application.
#[must_use = "call `bind` to start the service"]
pub struct HttpServiceBuilder<H> {
    handle: H,
    settings: Settings,
}

/// The part of the builder that does not depend on the type of the handle.
struct Settings {
    raft: Raft,
    host: Option<Host>,
    address: String,
    routes: Routes,
    allows_cross_site: bool,
    mounted: Vec<(String, Arc<dyn Handler>)>,
    authorizer: Option<Arc<dyn Authorizer>>,
    prometheus: Option<Box<dyn Fn() -> String + Send + Sync>>,
    sockets: Option<Arc<dyn Net>>,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
    api_config: ApiConfig,
    server_config: ServerConfig,
    idle_timeout: Option<Duration>,
    drain_timeout: Duration,
}

impl<S: State> Node<S> {
    /// Returns a builder for an [HTTP service](crate::service) that listens on `address`, on the
    /// runtime of this node. Port 0 selects a free port.
    pub fn http_service(&self, address: impl Into<String>) -> HttpServiceBuilder<Self> {
        let settings = Settings::new(self.raft().clone(), None, address.into());
        HttpServiceBuilder { handle: self.clone(), settings }
    }
}

impl Raft {
    /// Returns a builder for an [HTTP service](crate::service); see [`Node::http_service`].
    pub fn http_service(&self, address: impl Into<String>) -> HttpServiceBuilder<Self> {
        let settings = Settings::new(self.clone(), None, address.into());
        HttpServiceBuilder { handle: self.clone(), settings }
    }
}

impl Host {
    /// Returns a builder for an [HTTP service](crate::service) whose operator API, probes and
    /// shutdown cover all groups; see [`Node::http_service`].
    pub fn http_service(&self, address: impl Into<String>) -> HttpServiceBuilder<Self> {
        let settings = Settings::new(self.raft().clone(), Some(self.clone()), address.into());
        HttpServiceBuilder { handle: self.clone(), settings }
    }
}

impl<H: Clone + Send + Sync + 'static> HttpServiceBuilder<H> {
    /// Sets the function that handles the requests to the application. It receives a handle and the
    /// request. Without it, these requests get status 404.
    ///
    /// If the function panics, only its request fails, with status 500. It shares the threads of
    /// the runtime with the heartbeats of the node, so it must not block.
    ///
    /// Its future is dropped if the client disconnects. A command may still be applied, but the
    /// code after `propose` never runs. A response without a `Content-Type` is sent as plain text.
    /// A `HEAD` request for which the function returns 404 or 405 is passed again as `GET`.
    pub fn routes<F>(mut self, routes: impl Fn(H, Request) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = HttpResult> + Send + 'static,
    {
        let handle = self.handle.clone();
        self.settings.routes = Box::new(move |request| Box::pin(routes(handle.clone(), request)));
        self
    }

    /// Passes requests from the pages of other origins to the routes, which must then check them.
    ///
    /// By default, such a request gets status 403 if it may change something, as a `POST` does.
    /// Otherwise, any page that a user of your network visits could send commands. The operator API
    /// always rejects these requests.
    #[doc(alias("CORS", "CSRF"))]
    pub fn allow_cross_site(mut self) -> Self {
        self.settings.allows_cross_site = true;
        self
    }

    /// Serves the [operator API](crate::operator) below `/v1/`, and the console at `/ui/raft`.
    ///
    /// `TokenList::new(token)` accepts an `Option<String>`. Without a token, it rejects every
    /// request that needs one. To replace tokens later, pass an `Arc` of the list.
    pub fn operator_api(mut self, authorizer: impl Authorizer) -> Self {
        self.settings.authorizer = Some(Arc::new(authorizer));
        self
    }

    /// Serves the result of `render` at `/metrics`; see [`OperatorApi::with_prometheus`]. Without
    /// it, this path has status 404.
    pub fn prometheus(mut self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.settings.prometheus = Some(Box::new(render));
        self
    }

    /// Serves `handler` at exactly this path, also during a shutdown, until the node has stopped.
    /// The handler of the HTTP transport needs this to transfer the leadership.
    pub fn mount(mut self, path: impl Into<String>, handler: Arc<dyn Handler>) -> Self {
        self.settings.mounted.push((path.into(), handler));
        self
    }

    /// Serves HTTPS with the certificate of this server. Clients need no certificate.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.settings.tls = Some(tls);
        self
    }

    /// Uses other sockets than those of the runtime. This is required for a node that was started
    /// from its [`Parts`](crate::Parts), which contain no sockets.
    pub fn over(mut self, sockets: impl Net) -> Self {
        self.settings.sockets = Some(Arc::new(sockets));
        self
    }

    /// Sets the limits of the HTTP server. By default, it accepts 512 connections from one address,
    /// such as a load balancer.
    pub fn server_config(mut self, config: ServerConfig) -> Self {
        self.settings.server_config = config;
        self
    }

    /// Sets the region and the timeout of the operator API.
    pub fn api_config(mut self, config: ApiConfig) -> Self {
        self.settings.api_config = config;
        self
    }

    /// Sets the time after which an idle connection is closed; see [`Server::idle_timeout`].
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.settings.idle_timeout = Some(timeout);
        self
    }

    /// Sets how long a [shutdown](HttpService::shutdown) waits for pending writes, and then again
    /// for the last responses. Defaults to
    /// [`Config::drain_timeout`](crate::Config::drain_timeout).
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.settings.drain_timeout = timeout.min(LONGEST);
        self
    }

    /// Starts to listen and to serve requests. The node need not have a leader yet.
    ///
    /// # Errors
    ///
    /// Returns an error if the address is in use, or if the certificate cannot be loaded.
    pub async fn bind(self) -> io::Result<HttpService> {
        self.settings.bind_boxed().await
    }
}

impl<H> fmt::Debug for HttpServiceBuilder<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = &self.settings.address;
        f.debug_struct("HttpServiceBuilder").field("address", address).finish_non_exhaustive()
    }
}

impl Settings {
    fn new(raft: Raft, host: Option<Host>, address: String) -> Self {
        Self {
            sockets: raft.net(),
            drain_timeout: raft.drain_timeout(),
            raft,
            host,
            address,
            routes: Box::new(|_| Box::pin(async { Err(HttpError::not_found()) })),
            allows_cross_site: false,
            mounted: Vec::new(),
            authorizer: None,
            prometheus: None,
            #[cfg(feature = "tls")]
            tls: None,
            api_config: ApiConfig::default(),
            server_config: ServerConfig::default(),
            idle_timeout: None,
        }
    }

    /// Boxes the future of `bind`. This function is neither generic nor async, so that applications
    /// do not compile the server again.
    fn bind_boxed(self) -> BoxFuture<'static, io::Result<HttpService>> {
        Box::pin(self.bind())
    }

    /// Assembles the handlers, and starts the HTTP server.
    async fn bind(self) -> io::Result<HttpService> {
        let Some(net) = self.sockets else {
            let reason = "this node was not started by a builder: call `HttpServiceBuilder::over`";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        };
        #[cfg(feature = "tls")]
        let net = match self.tls {
            Some(tls) => tls.wrap_for_clients(net)?,
            None => net,
        };

        // An authorizer enables the operator API. Without an authorizer, `operator` serves only the
        // health checks and the metrics, and gets an empty list of tokens.
        let raft = self.raft;
        let has_operator_api = self.authorizer.is_some();
        let no_tokens = None::<&str>;
        let authorizer = self.authorizer.unwrap_or_else(|| Arc::new(TokenList::new(no_tokens)));
        let mut operator = match self.host.clone() {
            Some(host) => OperatorApi::for_host(host, authorizer, self.api_config),
            None => OperatorApi::new(raft.clone(), authorizer, self.api_config),
        };
        if let Some(render) = self.prometheus {
            operator = operator.with_prometheus(render);
        }

        let router = Arc::new(Router {
            mounted: self.mounted,
            operator,
            has_operator_api,
            routes: self.routes,
            allows_cross_site: self.allows_cross_site,
            // Counts the requests to the application that may change something.
            writes: Gate::default(),
            warnings: Warnings::new(raft.shared_runtime()),
        });

        let runtime = raft.shared_runtime();
        let handler = Arc::clone(&router);
        let mut server =
            Server::bind(runtime, net, &self.address, handler, self.server_config).await?;
        if let Some(timeout) = self.idle_timeout {
            server = server.idle_timeout(timeout);
        }

        tracing::info!(address = server.local_address(), "serving HTTP");
        Ok(HttpService { server, router, raft, host: self.host, drain_timeout: self.drain_timeout })
    }
}
