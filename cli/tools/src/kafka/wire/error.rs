//! The errors of calls to Kafka.

use std::io;
use std::time::Duration;

use broky_shell::exit::{CONFIG, NOT_PERMITTED};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::ApiKey;
use thiserror::Error;

/// Why a call to Kafka failed. A retry is safe, because all calls only read.
#[derive(Debug, Error)]
pub(crate) enum KafkaError {
    /// The connection to a broker failed, and is closed.
    #[error("{address}: {failure}")]
    Broker { address: String, failure: Failure },
    /// The broker answered with an error code for the topic or the partition.
    #[error("{0:?}{help}", help = help_for(*.0))]
    Refused(ResponseError),
    /// The broker's answer has no usable entry for the topic or the partition.
    #[error("the broker's answer lacks the partition")]
    Incomplete,
    /// The partition got another leader during the call. Retry at once.
    #[error("the partition has a new leader")]
    Moved,
}

/// Why a connection to a broker failed.
#[derive(Debug, Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the broker does not answer within {0:?}")]
    Silent(Duration),
    #[error(
        "the broker closes the connection, or does not speak Kafka's protocol; if it needs TLS, add --kafka-tls-ca"
    )]
    NeedsTls,
    #[error("the broker closes the connection at the start of TLS; if it has no TLS, leave out --kafka-tls-ca")]
    NoTls,
    #[error("the broker closes the connection at the first request; if it needs a login, add --kafka-sasl")]
    NeedsSasl,
    #[error("{0}; check --kafka-tls-ca, --kafka-tls-cert and --kafka-tls-key")]
    Tls(io::Error),
    #[error("this port takes no login; leave out --kafka-sasl")]
    NoSasl,
    #[error("the broker does not offer {wanted}, but only: {offered}; check --kafka-sasl")]
    Mechanism { wanted: &'static str, offered: String },
    #[error("the broker rejects the user or the password{0}")]
    Login(String),
    #[error("the broker cannot prove that it knows the password")]
    Unproven,
    #[error("the broker has no version of {0:?} that broky knows; Kafka 0.11 or later is necessary, and 1.0 for SASL")]
    Unsupported(ApiKey),
    #[error("the broker belongs to another cluster than the one at --kafka")]
    OtherCluster,
    #[error("{0:?}")]
    Refused(ResponseError),
    #[error("the broker's answer is malformed: {0}")]
    Malformed(String),
}

impl KafkaError {
    /// Converts the error code of a topic or a partition.
    pub(super) fn check(code: i16) -> Result<(), Self> {
        ResponseError::try_from_code(code).map_or(Ok(()), |error| Err(Self::Refused(error)))
    }

    /// The exit code, if the error shows that the flags do not fit the cluster. `None` when waiting can help.
    pub(crate) fn exit_code(&self) -> Option<u8> {
        match self {
            Self::Broker { failure, .. } => match failure {
                Failure::Login(_) | Failure::Unproven => Some(NOT_PERMITTED),
                Failure::Tls(_) | Failure::NoSasl | Failure::Mechanism { .. } | Failure::Unsupported(_) => Some(CONFIG),
                Failure::Io(_)
                | Failure::Silent(_)
                | Failure::NeedsTls
                | Failure::NoTls
                | Failure::NeedsSasl
                | Failure::OtherCluster
                | Failure::Refused(_)
                | Failure::Malformed(_) => None,
            },
            Self::Refused(ResponseError::InvalidTopicException) => Some(CONFIG),
            Self::Refused(_) | Self::Incomplete | Self::Moved => None,
        }
    }
}

impl Failure {
    pub(super) fn malformed(error: impl std::fmt::Display) -> Self {
        Self::Malformed(error.to_string())
    }

    /// Converts the error code of a whole answer.
    pub(super) fn check(code: i16) -> Result<(), Self> {
        ResponseError::try_from_code(code).map_or(Ok(()), |error| Err(Self::Refused(error)))
    }
}

fn help_for(error: ResponseError) -> &'static str {
    match error {
        ResponseError::TopicAuthorizationFailed => ": the user needs the permission Read for the topic",
        ResponseError::InvalidTopicException => ": a topic's name has up to 249 of the characters a-z A-Z 0-9 . _ -",
        _ => "",
    }
}
