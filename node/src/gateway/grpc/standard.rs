//! The standard gRPC services on the client port: health checks and reflection.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use broky_control::rest;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use tokio::sync::Mutex;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tower_service::Service as _;

use super::serving::{Checks, SERVING};
use super::status::bound_message;
use crate::ready::Readiness;

/// The name under which health checks ask for the client API.
const SERVICE: &str = "broky.v1.Broker";
/// The path prefix of gRPC health checks. These calls need no token or certificate, because load balancers often have
/// neither.
pub(super) const HEALTH: &str = "/grpc.health.v1.Health/";
/// The longest requests. Each has one name, and tonic buffers it outside the node's accounts.
const HEALTH_BYTES_MAX: usize = 1 << 10;
const REFLECTION_BYTES_MAX: usize = 16 << 10;
/// How often a ready node checks its readiness for open `Watch` calls. An idle node wakes at this interval anyway.
const WATCH_READY: Duration = Duration::from_secs(2);
/// The same for a node that is not ready.
const WATCH_UNREADY: Duration = Duration::from_millis(256);

/// The request body and the response body of a call to [`StandardServices`].
pub(super) type StandardBody = tonic::body::Body;

/// Serves gRPC health checks and reflection, and answers all other calls with `UNIMPLEMENTED`.
#[derive(Clone, Debug)]
pub(crate) struct StandardServices {
    routes: Routes,
    health: HealthReporter,
    readiness: Arc<Readiness>,
    /// The status in `health`. `None` before the first check, which precedes the first call.
    reported: Arc<Mutex<Option<ServingStatus>>>,
    /// The same for the name [`SERVING`].
    serving: Arc<Mutex<Option<ServingStatus>>>,
}

impl StandardServices {
    /// Creates the services. Health checks report `readiness`.
    ///
    /// # Errors
    /// When the protobuf descriptors in the binary are invalid.
    pub(crate) fn new(readiness: Arc<Readiness>) -> io::Result<Self> {
        let health = HealthReporter::new();
        let checks = HealthServer::new(Checks(HealthService::from_health_reporter(health.clone())));
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(broky_proto::DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let v1 = reflection().build_v1().map_err(io::Error::other)?;
        let v1alpha = reflection().build_v1alpha().map_err(io::Error::other)?;
        let routes = Routes::new(checks.max_decoding_message_size(HEALTH_BYTES_MAX))
            // Serve both versions of the reflection protocol, because older clients know only `v1alpha`.
            .add_service(v1.max_decoding_message_size(REFLECTION_BYTES_MAX))
            .add_service(v1alpha.max_decoding_message_size(REFLECTION_BYTES_MAX));
        Ok(Self { routes: routes.prepare(), health, readiness, reported: Arc::default(), serving: Arc::default() })
    }

    /// Serves one call.
    pub(super) async fn call(mut self, request: Request<StandardBody>) -> Response<StandardBody> {
        if request.uri().path().starts_with(HEALTH) {
            self.refresh().await;
        }
        let Ok(mut response) = self.routes.call(request).await;
        // The errors of reflection quote the request.
        bound_message(response.headers_mut());
        response.map(|body| {
            StandardBody::new(body.map_frame(|mut frame| {
                frame.trailers_mut().into_iter().for_each(bound_message);
                frame
            }))
        })
    }

    /// The readiness that health checks report.
    pub(super) fn readiness(&self) -> &Arc<Readiness> {
        &self.readiness
    }

    /// Reports each change of the readiness to open `Watch` calls. Never returns.
    pub(crate) async fn keep_fresh(self) {
        let mut maps = self.readiness.control().map();
        let mut cuts = self.readiness.control().cut_off();
        loop {
            let mut pause = pin!(rest(if self.refresh().await { WATCH_READY } else { WATCH_UNREADY }));
            loop {
                tokio::select! {
                    () = &mut pause => break,
                    Ok(()) = cuts.changed() => break,
                    Ok(()) = maps.changed() => self.refresh_serving().await,
                }
            }
        }
    }

    async fn refresh_serving(&self) {
        let mut reported = self.serving.lock().await;
        let status = if self.readiness.wants_clients() { ServingStatus::Serving } else { ServingStatus::NotServing };
        if *reported != Some(status) {
            self.health.set_service_status(SERVING, status).await;
            *reported = Some(status);
        }
    }

    /// Makes the node unready, and reports that to open `Watch` calls.
    pub(crate) async fn stop(&self) {
        self.readiness.stop();
        self.refresh().await;
    }

    /// Checks the readiness, and reports it if it has changed. Returns whether the node is ready.
    async fn refresh(&self) -> bool {
        self.refresh_serving().await;
        let is_ready = self.readiness.obstacle().await.is_none();
        let mut reported = self.reported.lock().await;
        // A check that began before the stop must not undo the report of the stop.
        let is_ready = is_ready && !self.readiness.is_stopping();
        let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        if *reported != Some(status) {
            for service in ["", SERVICE, broky_proto::pubsub_v1::pub_sub_server::SERVICE_NAME] {
                self.health.set_service_status(service, status).await;
            }
            *reported = Some(status);
        }
        is_ready
    }
}
