//! The health check by which a stock gRPC client chooses among the nodes.
//!
//! Readiness is too strict for that: during a recovery, no node is ready, although most vbuckets commit.
//!
//! A client takes the status for that of its whole connection, which may lead to a proxy. So a `Watch` call ends after
//! `NOT_SERVING`, and the client's next one can reach another node.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::HealthService;

/// The name in `service_config.json`.
pub(super) const SERVING: &str = "broky.serving";
/// A client repeats an ended `Watch` call at once, so the node sets the pace.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

type Report = Result<HealthCheckResponse, Status>;

/// The health service for all names.
pub(super) struct Checks(pub(super) HealthService);

#[tonic::async_trait]
impl Health for Checks {
    type WatchStream = BoxStream<'static, Report>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        self.0.check(request).await
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let may_end = request.get_ref().service == SERVING;
        let with_end = move |report: Report| {
            let is_last = may_end && report.as_ref().is_ok_and(|it| it.status() != ServingStatus::Serving);
            stream::iter([report]).chain(stream::once(end()).take(is_last.into()))
        };
        match self.0.watch(request).await {
            Ok(response) => Ok(response.map(|reports| reports.flat_map(with_end).boxed())),
            // gRFC A17: the call stays open. A node never gains a name.
            Err(status) if status.code() == Code::NotFound => {
                let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
                Ok(Response::new(stream::iter([Ok(unknown)]).chain(stream::pending()).boxed()))
            }
            Err(status) => Err(status),
        }
    }
}

async fn end() -> Report {
    tokio::time::sleep(WATCH_PAUSE).await;
    Err(Status::unavailable("this node sends its clients away"))
}
