//! Routes each call to the code that serves it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use broky_net::http2::{Received, Traffic};
use broky_net::port::Permit;
use broky_proto::HEARTBEATS_HEADER;
use futures_util::FutureExt as _;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Either;

use super::ask::{responders, upgraded, value};
use super::body::ServerBody;
use super::consume::Consume;
use super::copies::copies;
use super::early::with_early_headers;
use super::heartbeats::Coverage;
use super::pubsub;
use super::push::{PushStream, push};
use super::small::SmallFrames;
use super::standard::{HEALTH, StandardBody, StandardServices};
use super::status::{not_grpc, refuse, respond};
use super::subscribe::Subscribe;
use super::topology::Topology;
use crate::gateway::http::{self as api, WebPages};
use crate::gateway::metered::Metered;
use crate::worker::{Connection, PINGS_HEADER, Protocol, Session};

/// Serves the calls of one connection.
pub(super) struct ClientService {
    pub(super) connection: Arc<Connection>,
    pub(super) permit: Permit,
    pub(super) small: SmallFrames,
    pub(super) standard: StandardServices,
    pub(super) pages: Arc<WebPages>,
    pub(super) traffic: Traffic,
    pub(super) coverage: Coverage,
    pub(super) member_flag: Arc<AtomicBool>,
}

pub(super) type Answer = Pin<Box<dyn Future<Output = Response<ServerBody>> + Send>>;

impl ClientService {
    pub(super) fn call(
        self: &Arc<Self>,
        request: Request<Received>,
    ) -> impl Future<Output = Response<Metered<ServerBody>>> + use<> {
        let unsent = self.connection.unsent();
        self.answer(request).map(|response| {
            let shares_blocks = matches!(response.body(), ServerBody::Subscribe(_));
            response.map(|body| Metered::new(body, unsent).sharing_blocks(shares_blocks))
        })
    }

    fn answer(self: &Arc<Self>, request: Request<Received>) -> Answer {
        self.permit.note_request();
        if request.uri().path().starts_with(api::PREFIX) {
            self.connection.note_protocol(Protocol::Http);
            let response = api::respond(self.connection.clone(), self.pages.clone(), request.map(Either::Right));
            return Box::pin(async move { response.await.map(ServerBody::Http) });
        }
        if request.method() != Method::POST {
            return ready(not_grpc(StatusCode::METHOD_NOT_ALLOWED));
        }
        if !is_grpc(&request) {
            return ready(not_grpc(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        self.connection.note_call(request.headers());
        let asks_for_pings = request.headers().contains_key(PINGS_HEADER);
        let service = self.clone();
        let answer = Box::pin(async move {
            let session = service.connection.session(request.headers()).await;
            if let Some(method) = pubsub::Method::of(request.uri().path()) {
                return Box::pin(method.respond(session, request, service.small.clone()))
                    .await
                    .map(ServerBody::Standard);
            }
            match session {
                Ok(session) => service.route(session, request).await,
                Err(_) if request.uri().path().starts_with(HEALTH) => service.call_standard(request).await,
                Err(refusal) => refuse(refusal),
            }
        });
        if asks_for_pings { Box::pin(with_early_headers(answer)) } else { answer }
    }

    fn route(&self, session: Session, request: Request<Received>) -> Answer {
        let small = self.small.clone();
        let covered = self.coverage.of(request.headers());
        let reader = || covered.as_ref().map(|covered| covered.readers.clone());
        let body = match request.uri().path() {
            "/broky.v1.Broker/Push" => {
                return Box::pin(async move {
                    let _waiting = covered.map(|covered| covered.pushes.clone());
                    push(session, request).await.map_or_else(refuse, respond)
                });
            }
            "/broky.v1.Broker/Copies" => {
                return Box::pin(async { copies(session, request).await.map_or_else(refuse, respond) });
            }
            "/broky.v1.Broker/Upgraded" => {
                return Box::pin(async { upgraded(session, request).await.map_or_else(refuse, respond) });
            }
            "/broky.v1.Broker/Responders" => {
                return Box::pin(async { responders(session, request).await.map_or_else(refuse, respond) });
            }
            "/broky.v1.Broker/Value" => {
                return Box::pin(async { value(session, request).await.map_or_else(refuse, respond) });
            }
            "/broky.v1.Broker/PushStream" => {
                let covered = covered.as_ref().map(Arc::downgrade).unwrap_or_default();
                ServerBody::PushStream(Box::new(PushStream::new(&session, request, small, covered)))
            }
            "/broky.v1.Broker/Subscribe" => {
                ServerBody::Subscribe(Box::new(Subscribe::new(&session, request, small, reader())))
            }
            "/broky.v1.Broker/Consume" => {
                self.member_flag.store(true, Ordering::Relaxed);
                ServerBody::Consume(Box::new(Consume::new(&session, request, small, reader())))
            }
            "/broky.v1.Broker/Topology" => ServerBody::Topology(Box::new(Topology::new(&session, request))),
            "/broky.v1.Broker/Heartbeats" => {
                let readiness = self.standard.readiness().clone();
                match self.coverage.begin(&session, request.headers(), self.traffic.clone(), readiness) {
                    Ok(heartbeats) => ServerBody::Heartbeats(Box::new(heartbeats)),
                    Err(refusal) => return ready(refuse(refusal)),
                }
            }
            _ => return self.call_standard(request),
        };
        let mut response = respond(body);
        if let Some(covered) = covered {
            response.headers_mut().insert(HEARTBEATS_HEADER, covered.header.clone());
        }
        ready(response)
    }

    fn call_standard(&self, request: Request<Received>) -> Answer {
        let response = self.standard.clone().call(request.map(StandardBody::new));
        Box::pin(async move { response.await.map(ServerBody::Standard) })
    }
}

fn ready(response: Response<ServerBody>) -> Answer {
    Box::pin(std::future::ready(response))
}

/// Whether the content type is `application/grpc`, alone or with a subtype or parameters.
pub(super) fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE).map(|value| value.as_bytes());
    matches!(content_type.and_then(|value| value.strip_prefix(b"application/grpc")), Some([] | [b'+' | b';', ..]))
}
