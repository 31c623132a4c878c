//! Probes, status, metrics, traces and the status page.

mod delays;
mod endpoints;
mod leader;
mod pictures;
mod status_page;
mod traces;
