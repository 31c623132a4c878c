//! Installing walpost, `setup`, `doctor`, and the errors that a new user meets first.

mod advice;
mod first_errors;
mod first_start;
mod guide;
mod installed;
mod migration;
mod neighbors;
mod poolers;
mod preconditions;
mod stored_state;
mod providers;
mod remedies;
mod service;
mod setup_and_teardown;
