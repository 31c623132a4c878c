//! TLS, authentication, privileges and secrets.

mod aws;
mod logins;
mod privileges;
mod rotation;
mod secrets;
mod size_limits;
mod tls;
mod tokens;
