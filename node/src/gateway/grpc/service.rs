//! Routes each call to the code that serves it.

use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use broky_net::port::Permit;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::service::Service;

use super::body::ServerBody;
use super::consume::Consume;
use super::push::{PushStream, push};
use super::small::SmallFrames;
use super::standard::{HEALTH, StandardServices};
use super::status::{not_grpc, refuse, respond};
use super::subscribe::Subscribe;
use super::topology::Topology;
use crate::gateway::http::{self as api, WebPages};
use crate::worker::Connection;

/// Serves the calls of one connection.
pub(super) struct ClientService {
    pub(super) connection: Rc<Connection>,
    pub(super) permit: Permit,
    pub(super) small: SmallFrames,
    pub(super) standard: StandardServices,
    pub(super) pages: Arc<WebPages>,
}

impl Service<Request<Incoming>> for ClientService {
    type Response = Response<ServerBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<ServerBody>, Infallible>>>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.permit.note_request();
        if request.uri().path().starts_with(api::PREFIX) {
            let response = api::respond(self.connection.clone(), self.pages.clone(), request);
            return Box::pin(async move { Ok(response.await.map(ServerBody::Http)) });
        }
        if request.method() != Method::POST {
            return ready(not_grpc(StatusCode::METHOD_NOT_ALLOWED));
        }
        if !is_grpc(&request) {
            return ready(not_grpc(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        let session = match self.connection.session(request.headers()) {
            Ok(session) => session,
            Err(_) if request.uri().path().starts_with(HEALTH) => return self.call_standard(request),
            Err(refusal) => return ready(refuse(refusal)),
        };
        let small = self.small.clone();
        let body = match request.uri().path() {
            "/broky.v1.Broker/Push" => {
                return Box::pin(async move { Ok(push(session, request).await.map_or_else(refuse, respond)) });
            }
            "/broky.v1.Broker/PushStream" => {
                ServerBody::PushStream(Box::new(PushStream::new(&session, request, small)))
            }
            "/broky.v1.Broker/Subscribe" => ServerBody::Subscribe(Box::new(Subscribe::new(&session, request, small))),
            "/broky.v1.Broker/Consume" => ServerBody::Consume(Box::new(Consume::new(&session, request, small))),
            "/broky.v1.Broker/Topology" => ServerBody::Topology(Box::new(Topology::new(&session, request))),
            _ => return self.call_standard(request),
        };
        ready(respond(body))
    }
}

impl ClientService {
    fn call_standard(&self, request: Request<Incoming>) -> <Self as Service<Request<Incoming>>>::Future {
        let response = self.standard.clone().call(request);
        Box::pin(async move { Ok(response.await.map(ServerBody::Standard)) })
    }
}

fn ready(response: Response<ServerBody>) -> Pin<Box<dyn Future<Output = Result<Response<ServerBody>, Infallible>>>> {
    Box::pin(std::future::ready(Ok(response)))
}

/// Whether the content type is `application/grpc`, alone or with a subtype or parameters.
fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE).map(|value| value.as_bytes());
    matches!(content_type.and_then(|value| value.strip_prefix(b"application/grpc")), Some([] | [b'+' | b';', ..]))
}
