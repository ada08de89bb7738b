//! Tests of everything that speaks HTTP: the server, the client and the operator API.

#[path = "../../cli/src/certificates.rs"]
mod certificates;
mod error_responses;
mod https;
mod operator;
mod server;
mod service;
mod statuses;
mod warnings;
