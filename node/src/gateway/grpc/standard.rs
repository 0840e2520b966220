//! The standard gRPC services on the client port: health checks and reflection.

use std::io;

use http::{Request, Response};
use hyper::body::Incoming;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower_service::Service as _;

/// The name under which health checks ask for the client API.
const SERVICE: &str = "broky.v1.Broker";

/// The response body of a call to [`StandardServices`].
pub(super) type StandardBody = tonic::body::Body;

/// Serves gRPC health checks and reflection, and answers all other calls with `UNIMPLEMENTED`.
#[derive(Clone, Debug)]
pub(crate) struct StandardServices {
    routes: Routes,
    health: HealthReporter,
}

impl StandardServices {
    /// Creates the services. Health checks succeed until [`Self::set_not_serving`] is called.
    ///
    /// # Errors
    /// When the protobuf descriptors in the binary are invalid.
    pub(crate) async fn start() -> io::Result<Self> {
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
    }

    /// Serves one call.
    pub(super) async fn call(mut self, request: Request<Incoming>) -> Response<StandardBody> {
        let Ok(response) = self.routes.call(request.map(StandardBody::new)).await;
        response
    }

    /// Makes health checks report that the node takes no more calls.
    pub(crate) async fn set_not_serving(&self) {
        for service in ["", SERVICE] {
            self.health.set_service_status(service, ServingStatus::NotServing).await;
        }
    }
}
