//! The relay as a process: signals, resource limits, supervisors and a second instance.

mod destination;
mod faults;
mod operation;
mod ordinary_year;
mod sigterm;
mod standby;
mod systemd;
mod test_channel;
