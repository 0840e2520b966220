//! The answers of the admin port.

use std::fmt::Display;

use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use serde::Serialize;

/// The response to a request to the admin port.
#[derive(Debug)]
pub enum Answer {
    /// A JSON document, with the status 200.
    Json(String),
    /// Metrics in Prometheus' text format, with the status 200.
    Metrics(String),
    /// A status, and one line of text for people.
    Text(StatusCode, String),
    /// The same, with a header that tells a program how to repeat the request.
    Refusal(StatusCode, String, (&'static str, String)),
}

impl Answer {
    /// A status with a line of text.
    pub fn text(status: StatusCode, line: impl Display) -> Self {
        Self::Text(status, line.to_string())
    }

    /// Encodes a document. The caller's crate compiles this function, so a large report is encoded at full speed.
    pub fn json(document: &impl Serialize) -> Self {
        serde_json::to_string(document)
            .map_or_else(|error| Self::text(StatusCode::INTERNAL_SERVER_ERROR, error), Self::Json)
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        let (status, kind, body) = match self {
            Self::Json(text) => (StatusCode::OK, "application/json", text + "\n"),
            Self::Metrics(text) => (StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", text),
            Self::Text(status, line) => (status, "text/plain; charset=utf-8", line + "\n"),
            Self::Refusal(status, line, header) => return ([header], Self::Text(status, line)).into_response(),
        };
        (status, [(header::CONTENT_TYPE, kind)], body).into_response()
    }
}
