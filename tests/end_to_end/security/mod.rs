//! TLS, authentication, privileges and secrets.

mod privileges;
mod secrets;
mod tls;
