//! A network link with a delay, inside a private network namespace. It never changes the network of the host.
//!
//! Packets for [`REMOTE`] leave through a TUN device. A thread holds each packet for [`DELAY`], swaps its addresses and
//! returns it to the device. A client that connects to [`REMOTE`] therefore reaches the server that listens on
//! [`LOCAL`]. Unlike a proxy, the link also delays TCP's acknowledgements, and unlike netem, it needs no optional
//! part of the kernel's traffic control.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::stalls::take_priority;

/// The address on which servers listen.
pub const LOCAL: &str = "192.0.2.1";
/// The address through which clients reach those servers with a delay.
pub const REMOTE: &str = "192.0.2.2";
/// The address through which clients reach them as if from another region.
pub const DISTANT: &str = "192.0.2.3";

/// The minimum delays in each direction.
const DELAY: Duration = Duration::from_millis(1);
const DISTANT_DELAY: Duration = Duration::from_millis(15);
/// While packets are in transit, the thread wakes at this interval rather than for each packet, which saves CPU time.
const TICK: Duration = Duration::from_micros(250);

const DEVICE: &str = "bench0";
/// The header before each packet, with which the device passes on large segments as a network card with offloads does.
const OFFLOAD_HEADER: usize = 10;

/// Packets are forwarded until this is dropped.
pub struct Link {
    closed: Arc<AtomicBool>,
}

impl Link {
    /// Moves the calling thread into a new namespace that contains the link. Its later threads and processes follow it.
    pub fn create() -> Link {
        // SAFETY: The call takes no pointers and affects only this thread.
        let failed = unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0;
        assert!(
            !failed,
            "could not create a network namespace: {}; run as root, or pass `--groups single-broker,transaction`",
            io::Error::last_os_error()
        );
        let device = open_device().unwrap_or_else(|error| panic!("could not create a TUN device: {error}"));
        ip("link set lo up");
        ip(&format!("address add {LOCAL} peer {REMOTE} dev {DEVICE}"));
        ip(&format!("link set {DEVICE} txqueuelen 10000 up"));
        ip(&format!("route add {DISTANT} dev {DEVICE}"));
        let closed = Arc::new(AtomicBool::new(false));
        let link = Link { closed: closed.clone() };
        thread::spawn(move || forward(device, &closed));
        let round_trip = round_trip();
        assert!(round_trip >= 2 * DELAY, "the link does not delay packets: a round trip took {round_trip:?}");
        eprintln!("bench: a round trip across the link takes {round_trip:.1?}");
        link
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.closed.store(true, Ordering::Relaxed);
    }
}

/// Moves the calling thread into the namespace of a process whose main thread has created a link.
pub fn join(pid: u32) {
    let namespace = File::open(format!("/proc/{pid}/ns/net")).expect("the namespace of the running cluster");
    // SAFETY: The descriptor is open, and the call affects only this thread.
    let failed = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) } != 0;
    assert!(!failed, "could not enter the namespace of process {pid}: {}; run as root", io::Error::last_os_error());
}

fn open_device() -> io::Result<File> {
    let device = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: All zeros are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (target, byte) in request.ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *target = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: The descriptor is open, and `request` outlives the call that uses it.
    let failed = unsafe {
        libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) != 0
            || libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) != 0
    };
    if failed { Err(io::Error::last_os_error()) } else { Ok(device) }
}

fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status().expect("the program ip (package iproute2)");
    assert!(status.success(), "`ip {arguments}` failed");
}

fn forward(mut device: File, closed: &AtomicBool) {
    // A real network does not wait for the CPUs of its hosts.
    take_priority();
    let mut in_transit: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let distant: Ipv4Addr = DISTANT.parse().expect("an address");
    let mut buffer = vec![0; OFFLOAD_HEADER + (1 << 16)];
    while !closed.load(Ordering::Relaxed) {
        if in_transit.is_empty() {
            let mut readable = libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: The pointer refers to one `pollfd`, which outlives the call.
            unsafe { libc::poll(&raw mut readable, 1, 1000) };
        } else {
            thread::sleep(TICK);
        }
        while in_transit.front().is_some_and(|(due, _)| *due <= Instant::now()) {
            let (_, packet) = in_transit.pop_front().expect("a packet that is due");
            device.write_all(&packet).expect("the TUN device accepts its own packets");
        }
        while let Ok(length) = device.read(&mut buffer) {
            let packet = &mut buffer[OFFLOAD_HEADER..length];
            let is_ipv4 = packet[0] >> 4 == 4;
            if is_ipv4 {
                let delay = if packet[16..20] == distant.octets() { DISTANT_DELAY } else { DELAY };
                // Swapping the source and the destination changes no checksum.
                packet[12..20].rotate_left(4);
                let due = Instant::now() + delay;
                let place = in_transit.partition_point(|(other, _)| *other <= due);
                in_transit.insert(place, (due, buffer[..length].to_vec()));
            }
        }
    }
}

/// Returns the median of several TCP handshakes across the link.
pub fn round_trip() -> Duration {
    let listener = TcpListener::bind((LOCAL, 0)).expect("a port on the link");
    let port = listener.local_addr().expect("the address of a listener").port();
    let address = format!("{REMOTE}:{port}").parse().expect("a socket address");
    let handshake = |_| {
        let began = Instant::now();
        TcpStream::connect_timeout(&address, Duration::from_secs(10)).expect("a connection across the link");
        began.elapsed()
    };
    let mut times: [Duration; 21] = std::array::from_fn(handshake);
    times.sort();
    times[times.len() / 2]
}
