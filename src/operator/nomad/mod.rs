//! Compatibility with the clients of HashiCorp Nomad.
//!
//! Its command-line tool and the libraries for its API also work with kontiki. Everything that only
//! they need is here: paths and parameters, the names and the order of fields, the texts of errors,
//! and the behaviour of Go's standard library (`go`). What looks strange here is therefore
//! intended. `request.rs` also has the paths that only kontiki has.

mod autopilot;
mod error;
mod go;
mod json;
mod request;
mod response;

pub(super) use self::error::ApiError;
pub(super) use self::json::{health_of_others, transferred, unhealthy_server};
pub(super) use self::request::{handles_path, parse, token};
pub(super) use self::response::render;
