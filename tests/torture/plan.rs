//! Generates the sequence of faults from a seed, so that the same seed selects the same faults. Their timing also
//! depends on the servers: for example, a broker fault waits until all replicas are in sync again.

use std::time::Duration;

use kit::{Random, ShutdownMode};

pub const BROKERS: usize = 3;

/// The lowest value of a topic's `max.message.bytes`. It is smaller than a batch but larger than any single row.
pub const LIMIT_BYTES_MIN: u64 = 1_500;

/// A fault that the torture test injects into a relay, a broker, Postgres, a network link or the topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Relay(RelayFault),
    /// A fault of the broker with this zero-based index.
    Broker(usize, BrokerFault),
    Postgres(PostgresFault),
    Promotion(Promotion),
    NetworkLink(NetworkLink, NetworkFault),
    /// Lowers the topics' `max.message.bytes` to a value between the size of a row and the size of a batch.
    LowerLimit {
        bytes: u64,
        lasting: Duration,
    },
    /// Writes rows for topics that do not exist. The brokers create them on request if enough brokers are running.
    NewTopics,
}

/// A way to kill, stop or freeze a relay process. It affects the active relay unless its name says otherwise.
/// `downtime` is the time until the restart, and `lasting` is the duration of a freeze.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayFault {
    Kill {
        downtime: Duration,
    },
    KillStandby {
        downtime: Duration,
    },
    /// The relay receives SIGTERM, as in a rolling update.
    Stop {
        downtime: Duration,
    },
    Freeze {
        lasting: Duration,
    },
    /// The relay is frozen and its walsender is terminated, so the standby has taken over when the relay resumes.
    FreezeAndCut {
        lasting: Duration,
    },
}

/// A way to kill, restart or freeze a Kafka broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerFault {
    Kill { downtime: Duration },
    Stop { downtime: Duration },
    Freeze { lasting: Duration },
}

/// A way to crash or restart Postgres, or to terminate or freeze its walsender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PostgresFault {
    /// The walsender receives SIGKILL, so Postgres ends all sessions and performs crash recovery.
    Crash,
    /// Every process of the server receives SIGKILL.
    Kill {
        downtime: Duration,
    },
    Restart {
        how: ShutdownMode,
        downtime: Duration,
    },
    TerminateWalsender,
    FreezeWalsender {
        lasting: Duration,
    },
}

/// The replacement of the primary with a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Promotion {
    pub slot: SlotCopy,
    /// How long the standby receives no WAL before the primary is killed, or `None` for a clean switchover.
    pub lag: Option<Duration>,
}

impl Promotion {
    /// Returns the promotion with this number. Any six consecutive ones cover all combinations.
    pub fn nth(seed: u64, number: u64) -> Promotion {
        let turn = seed % 6 + number;
        let lag = Duration::from_millis(200 + Random::new(seed ^ number).below(5_000));
        let slot = [SlotCopy::None, SlotCopy::Synchronized, SlotCopy::Stale][turn as usize % 3];
        Promotion { slot, lag: turn.is_multiple_of(2).then_some(lag) }
    }
}

/// A standby's copy of the relay's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotCopy {
    None,
    /// Postgres keeps the copy up to date.
    Synchronized,
    /// The copy came with the backup, and has not advanced since.
    Stale,
}

impl SlotCopy {
    pub fn name(self) -> &'static str {
        match self {
            SlotCopy::None => "no slot",
            SlotCopy::Synchronized => "a synchronized slot",
            SlotCopy::Stale => "a stale slot",
        }
    }
}

/// The proxied connections that a [`NetworkFault`] affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkLink {
    /// The connections between the active relay and Postgres.
    Postgres,
    /// The connections between both relays and all brokers. `Broker` selects a single broker.
    Kafka,
    Broker(usize),
}

/// A way in which a proxy disrupts TCP connections: it closes them, stops forwarding data, or adds latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkFault {
    Cut,
    Freeze { lasting: Duration },
    Slow { delay: Duration, lasting: Duration },
}

impl Fault {
    /// Returns the name under which the report counts this kind of fault.
    pub fn name(&self) -> &'static str {
        match self {
            Fault::Relay(RelayFault::Kill { .. }) => "kill -9 of the active relay",
            Fault::Relay(RelayFault::KillStandby { .. }) => "kill -9 of the standby",
            Fault::Relay(RelayFault::Stop { .. }) => "SIGTERM of the active relay",
            Fault::Relay(RelayFault::Freeze { .. }) => "SIGSTOP of the active relay",
            Fault::Relay(RelayFault::FreezeAndCut { .. }) => "SIGSTOP of the active relay, its walsender terminated",
            Fault::Broker(_, BrokerFault::Kill { .. }) => "kill -9 of a broker",
            Fault::Broker(_, BrokerFault::Stop { .. }) => "restart of a broker",
            Fault::Broker(_, BrokerFault::Freeze { .. }) => "SIGSTOP of a broker",
            Fault::Postgres(PostgresFault::Crash) => "kill -9 of the walsender (crash restart)",
            Fault::Postgres(PostgresFault::Kill { .. }) => "kill -9 of Postgres",
            Fault::Postgres(PostgresFault::Restart { how: ShutdownMode::Immediate, .. }) => {
                "restart of Postgres, immediate"
            }
            Fault::Postgres(PostgresFault::Restart { .. }) => "restart of Postgres, fast",
            Fault::Postgres(PostgresFault::TerminateWalsender) => "pg_terminate_backend of the walsender",
            Fault::Postgres(PostgresFault::FreezeWalsender { .. }) => "SIGSTOP of the walsender",
            Fault::Promotion(Promotion { lag: None, .. }) => "promotion after a clean shutdown",
            Fault::Promotion(_) => "promotion of a lagging standby after kill -9",
            Fault::NetworkLink(NetworkLink::Postgres, NetworkFault::Cut) => "connections to Postgres cut",
            Fault::NetworkLink(NetworkLink::Postgres, NetworkFault::Freeze { .. }) => "connections to Postgres frozen",
            Fault::NetworkLink(NetworkLink::Postgres, NetworkFault::Slow { .. }) => {
                "connections to Postgres slowed down"
            }
            Fault::NetworkLink(_, NetworkFault::Cut) => "connections to Kafka cut",
            Fault::NetworkLink(_, NetworkFault::Freeze { .. }) => "connections to Kafka frozen",
            Fault::NetworkLink(_, NetworkFault::Slow { .. }) => "connections to Kafka slowed down",
            Fault::LowerLimit { .. } => "max.message.bytes below the batch size",
            Fault::NewTopics => "rows for topics that do not exist yet",
        }
    }

    /// Returns whether the fault sends SIGKILL to a process.
    pub fn is_kill(&self) -> bool {
        match self {
            Fault::Relay(fault) => matches!(fault, RelayFault::Kill { .. } | RelayFault::KillStandby { .. }),
            Fault::Broker(_, fault) => matches!(fault, BrokerFault::Kill { .. }),
            Fault::Postgres(fault) => matches!(fault, PostgresFault::Crash | PostgresFault::Kill { .. }),
            Fault::Promotion(promotion) => promotion.lag.is_some(),
            Fault::NetworkLink(..) | Fault::LowerLimit { .. } | Fault::NewTopics => false,
        }
    }

    pub fn is_kill_of_the_active_relay(&self) -> bool {
        matches!(self, Fault::Relay(RelayFault::Kill { .. }))
    }
}

/// One entry of a [`FaultPlan`]: a fault, and the delay between the previous fault and this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedFault {
    pub gap: Duration,
    pub fault: Fault,
}

/// The kinds of fault that a torture run injects. The variable `FAULTS` selects them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultMode {
    All,
    /// The only faults are kills of one or several processes, which follow as soon as deliveries have resumed.
    Kills,
    /// The topics' size limit drops below the size of the in-flight batches, and then the other relay takes over. The
    /// takeover is needed because a relay keeps its batches small after a rejection.
    Limits,
    /// The faults of `All` under a lighter load. In addition to this plan, a standby is promoted every minute.
    Promotions,
}

/// An infinite sequence of random faults that is determined by a seed.
pub struct FaultPlan {
    random: Random,
    mix: FaultMode,
    chosen: u64,
}

impl FaultPlan {
    pub fn new(seed: u64, mix: FaultMode) -> FaultPlan {
        FaultPlan { random: Random::new(seed), mix, chosen: 0 }
    }

    /// Returns the delay before the next fault. It is usually a few seconds, but one fault in four follows immediately,
    /// and an occasional long pause lets all components recover.
    fn gap(&mut self) -> Duration {
        self.chosen += 1;
        match self.random.below(4) {
            0..2 if self.mix == FaultMode::Kills => self.between(0, 300),
            _ if self.mix == FaultMode::Kills => self.between(500, 2_500),
            _ if self.mix == FaultMode::Limits => self.between(2_000, 3_000),
            _ if self.chosen.is_multiple_of(12) => self.between(12_000, 18_000),
            0 => self.between(0, 300),
            _ => self.between(1_000, 6_000),
        }
    }

    /// Returns the duration of a fault. Most are short, some exceed the relay's takeover delay of five seconds, and a
    /// few exceed every timeout of the servers.
    fn lasting(&mut self) -> Duration {
        match self.random.below(20) {
            0..10 => self.between(200, 4_000),
            10..16 => self.between(4_000, 9_000),
            16..19 => self.between(9_000, 20_000),
            _ => self.between(20_000, 45_000),
        }
    }

    fn downtime(&mut self) -> Duration {
        self.between(0, 4_000)
    }

    fn between(&mut self, least_ms: u64, most_ms: u64) -> Duration {
        Duration::from_millis(least_ms + self.random.below(most_ms - least_ms))
    }

    fn broker(&mut self) -> usize {
        self.random.below(BROKERS as u64) as usize
    }

    fn line(&mut self) -> NetworkLink {
        match self.random.below(4) {
            0..2 => NetworkLink::Postgres,
            2 => NetworkLink::Kafka,
            _ => NetworkLink::Broker(self.broker()),
        }
    }

    fn fault(&mut self) -> Fault {
        match self.random.below(100) {
            of if self.mix == FaultMode::Kills => self.kill(of),
            _ if self.mix == FaultMode::Limits && self.chosen.is_multiple_of(2) => {
                Fault::Relay(RelayFault::Stop { downtime: Duration::ZERO })
            }
            _ if self.mix == FaultMode::Limits => {
                let bytes = LIMIT_BYTES_MIN + self.random.below(3_000);
                Fault::LowerLimit { bytes, lasting: self.between(1_000, 2_000) }
            }
            0..35 => Fault::Relay(self.of_relay()),
            35..48 => Fault::Broker(self.broker(), self.of_broker()),
            48..71 => Fault::Postgres(self.of_postgres()),
            71..88 => Fault::NetworkLink(self.line(), self.of_line()),
            88..96 => {
                let bytes = LIMIT_BYTES_MIN + self.random.below(5_000);
                Fault::LowerLimit { bytes, lasting: self.between(5_000, 25_000) }
            }
            _ => Fault::NewTopics,
        }
    }

    /// Chooses a process to kill. Brokers are chosen least often, because they take longest to restart.
    fn kill(&mut self, of: u64) -> Fault {
        let downtime = self.between(0, 1_500);
        match of {
            0..50 => Fault::Relay(RelayFault::Kill { downtime }),
            50..62 => Fault::Relay(RelayFault::KillStandby { downtime }),
            62..82 => Fault::Postgres(PostgresFault::Crash),
            82..93 => Fault::Postgres(PostgresFault::Kill { downtime }),
            _ => Fault::Broker(self.broker(), BrokerFault::Kill { downtime }),
        }
    }

    fn of_relay(&mut self) -> RelayFault {
        match self.random.below(37) {
            0..13 => RelayFault::Kill { downtime: self.downtime() },
            13..16 => RelayFault::KillStandby { downtime: self.downtime() },
            16..24 => RelayFault::Stop { downtime: self.downtime() },
            24..31 => RelayFault::Freeze { lasting: self.lasting() },
            _ => RelayFault::FreezeAndCut { lasting: self.lasting() },
        }
    }

    fn of_broker(&mut self) -> BrokerFault {
        match self.random.below(3) {
            0 => BrokerFault::Kill { downtime: self.downtime() },
            1 => BrokerFault::Stop { downtime: self.downtime() },
            _ => BrokerFault::Freeze { lasting: self.lasting() },
        }
    }

    fn of_postgres(&mut self) -> PostgresFault {
        match self.random.below(24) {
            0..5 => PostgresFault::Crash,
            5..7 => PostgresFault::Kill { downtime: self.downtime() },
            7..10 => PostgresFault::Restart { how: ShutdownMode::Fast, downtime: self.downtime() },
            10..13 => PostgresFault::Restart { how: ShutdownMode::Immediate, downtime: self.downtime() },
            13..19 => PostgresFault::TerminateWalsender,
            _ => PostgresFault::FreezeWalsender { lasting: self.lasting() },
        }
    }

    fn of_line(&mut self) -> NetworkFault {
        match self.random.below(6) {
            0..2 => NetworkFault::Cut,
            2..5 => NetworkFault::Freeze { lasting: self.lasting() },
            _ => NetworkFault::Slow { delay: self.between(10, 300), lasting: self.lasting() },
        }
    }
}

impl Iterator for FaultPlan {
    type Item = PlannedFault;

    fn next(&mut self) -> Option<PlannedFault> {
        Some(PlannedFault { gap: self.gap(), fault: self.fault() })
    }
}

#[test]
fn the_same_seed_chooses_the_same_faults() {
    let plan = |seed| FaultPlan::new(seed, FaultMode::All).take(1_000).collect::<Vec<_>>();
    assert_eq!(plan(7), plan(7));
    assert_ne!(plan(7), plan(8));
    assert!(FaultPlan::new(7, FaultMode::Kills).take(1_000).all(|planned| planned.fault.is_kill()));
    let names: std::collections::BTreeSet<_> = plan(7).iter().map(|planned| planned.fault.name()).collect();
    assert_eq!(names.len(), 22, "{names:?}");
}
