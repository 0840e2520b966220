//! The standard gRPC services on the client port: health checks and reflection.

use std::convert::Infallible;
use std::sync::Arc;
use std::{fmt, io};

use http::{Request, Response};
use hyper::body::Incoming;
use tonic::Status;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower_service::Service;

use crate::admin::answer::BoxFuture;

/// The name under which health checks ask for the client API.
const SERVICE: &str = "broky.v1.Broker";

/// The response body of a call to [`StandardServices`].
pub(crate) type StandardBody = tonic::body::Body;

/// Serves gRPC health checks and reflection, and answers all other calls with `UNIMPLEMENTED`. The default value has
/// neither service.
#[derive(Clone, Default, Debug)]
pub(crate) struct StandardServices {
    services: Arc<[Named]>,
    health: HealthReporter,
}

impl StandardServices {
    /// Creates the services. Health checks succeed until [`Self::set_not_serving`] is called.
    ///
    /// # Errors
    /// When the protobuf descriptors in the binary are invalid.
    #[must_use]
    pub(crate) fn start() -> BoxFuture<'static, io::Result<Self>> {
        Box::pin(async {
            let (health, checks) = tonic_health::server::health_reporter();
            health.set_service_status(SERVICE, ServingStatus::Serving).await;
            let reflection = || {
                tonic_reflection::server::Builder::configure()
                    .register_encoded_file_descriptor_set(broky_proto::DESCRIPTORS)
                    .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            };
            let services = Arc::new([
                Named::new(checks),
                // Serve both versions of the reflection protocol, because older clients know only `v1alpha`.
                Named::new(reflection().build_v1().map_err(io::Error::other)?),
                Named::new(reflection().build_v1alpha().map_err(io::Error::other)?),
            ]);
            Ok(Self { services, health })
        })
    }

    /// Serves one call.
    #[must_use]
    pub(crate) fn call(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<StandardBody>> {
        let name = request.uri().path().split('/').nth(1);
        match self.services.iter().find(|service| Some(service.name) == name) {
            Some(service) => (service.call)(request),
            None => Box::pin(async { Status::unimplemented("").into_http() }),
        }
    }

    /// Makes health checks report that the node takes no more calls.
    #[must_use]
    pub(crate) fn set_not_serving(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for service in ["", SERVICE] {
                self.health.set_service_status(service, ServingStatus::NotServing).await;
            }
        })
    }
}

/// A gRPC service, and the name with which the paths of its calls begin.
struct Named {
    name: &'static str,
    call: Box<Call>,
}

type Call = dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<StandardBody>> + Send + Sync;

impl Named {
    fn new<S>(service: S) -> Self
    where
        S: Service<Request<Incoming>, Response = Response<StandardBody>, Error = Infallible, Future: Send>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        let call = move |request| -> BoxFuture<'static, _> {
            // tonic's generated services are always ready, so they need no call of `poll_ready`.
            let response = service.clone().call(request);
            Box::pin(async {
                let Ok(response) = response.await;
                response
            })
        };
        Self { name: S::NAME, call: Box::new(call) }
    }
}

impl fmt::Debug for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
