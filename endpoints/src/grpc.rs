//! The standard gRPC services on the client port: health checks and reflection.

use std::io;

use http::{Request, Response};
use hyper::body::Incoming;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower_service::Service as _;

use crate::backend::BoxFuture;

/// The name under which health checks ask for the client API.
const SERVICE: &str = "broky.v1.Broker";

/// The response body of a call to [`StandardServices`].
pub type StandardBody = tonic::body::Body;

/// Serves gRPC health checks and reflection, and answers all other calls with `UNIMPLEMENTED`. The default value has
/// neither service.
#[derive(Clone, Default, Debug)]
pub struct StandardServices {
    routes: Routes,
    health: HealthReporter,
}

impl StandardServices {
    /// Creates the services. Health checks succeed until [`Self::set_not_serving`] is called.
    ///
    /// # Errors
    /// When the protobuf descriptors in the binary are invalid.
    #[must_use]
    pub fn start() -> BoxFuture<'static, io::Result<Self>> {
        Box::pin(async {
            let (health, checks) = tonic_health::server::health_reporter();
            health.set_service_status(SERVICE, ServingStatus::Serving).await;
            let reflection = || {
                tonic_reflection::server::Builder::configure()
                    .register_encoded_file_descriptor_set(broky_proto::DESCRIPTORS)
                    .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            };
            let routes = Routes::new(checks)
                // Serve both versions of the reflection protocol, because older clients know only `v1alpha`.
                .add_service(reflection().build_v1().map_err(io::Error::other)?)
                .add_service(reflection().build_v1alpha().map_err(io::Error::other)?);
            Ok(Self { routes: routes.prepare(), health })
        })
    }

    /// Serves one call.
    #[must_use]
    pub fn call(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<StandardBody>> {
        let mut routes = self.routes.clone();
        Box::pin(async move {
            let Ok(response) = routes.call(request.map(StandardBody::new)).await;
            response
        })
    }

    /// Makes health checks report that the node takes no more calls.
    #[must_use]
    pub fn set_not_serving(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for service in ["", SERVICE] {
                self.health.set_service_status(service, ServingStatus::NotServing).await;
            }
        })
    }
}
