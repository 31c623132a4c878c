//! The tests that need both real servers and walpost's library. They are separate from `tests/end_to_end`, so that a
//! change of walpost does not recompile those tests.

mod released_interface;
mod tail_reader;
