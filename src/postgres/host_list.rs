//! Describes the hosts of a connection string in a form that can be stored and compared. No name is resolved, so a name
//! that moves to another server remains the same host.

use super::address::{ConnectionConfig, Host, Server};

/// The directories in which the usual packages of Postgres create their socket.
const LOCAL_SOCKETS: [&str; 3] = ["/tmp", "/run/postgresql", "/var/run/postgresql"];
const LOOPBACK: [&str; 2] = ["127.0.0.1", "::1"];
/// The number of hosts whose combinations are tried against a stored digest.
const COMBINED_MAX: usize = 8;

/// The servers that a connection string lists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostList {
    /// Each server as `host:port`.
    pub names: Vec<String>,
    /// The digest of the hosts, ports and database, which is all that releases up to 0.7.0 store.
    pub digest: String,
    /// The digests of the connection strings that list only some of these hosts.
    pub partial_digests: Vec<String>,
}

impl HostList {
    pub(super) fn of(address: &ConnectionConfig) -> HostList {
        let mut servers = address.servers.clone();
        servers.sort_by_key(Server::to_string);
        let mut parts = vec![Vec::new()];
        for server in servers.iter().take(COMBINED_MAX) {
            let extended = Vec::from_iter(parts.iter().map(|part| [part, std::slice::from_ref(server)].concat()));
            parts.extend(extended);
        }
        HostList {
            names: servers.iter().map(name).collect(),
            digest: digest(&servers, &address.database),
            partial_digests: parts[1..].iter().map(|part| digest(part, &address.database)).collect(),
        }
    }
}

/// Gives all spellings of the local machine one name.
fn name(server: &Server) -> String {
    let host = match (server.hostaddr, &server.host) {
        (Some(ip), _) => ip.to_string(),
        (None, Host::Tcp(name)) => name.trim_end_matches('.').to_lowercase(),
        (None, Host::Unix(folder)) => folder.display().to_string().trim_end_matches('/').to_owned(),
        (None, Host::Default) => "localhost".to_owned(),
    };
    let is_local = LOOPBACK.contains(&&*host) || LOCAL_SOCKETS.contains(&&*host);
    format!("{}:{}", if is_local { "localhost" } else { &host }, server.port)
}

fn digest(servers: &[Server], database: &str) -> String {
    let hosts = Vec::from_iter(servers.iter().map(Server::to_string)).join(",");
    let pinned: String = servers.iter().filter_map(|it| Some(format!(" {}", it.hostaddr?))).collect();
    hex::encode(&openssl::sha::sha256(format!("{hosts}/{database}{pinned}").as_bytes())[..16])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(text: &str) -> HostList {
        HostList::of(&ConnectionConfig::parse(text, &|_| None).unwrap())
    }

    #[test]
    fn the_spellings_of_a_host_have_one_name() {
        let listed = hosts("user=u dbname=app host=DB1.example.,127.0.0.1,/var/run/postgresql,/cloudsql/staging");
        assert_eq!(listed.names, ["/cloudsql/staging:5432", "localhost:5432", "localhost:5432", "db1.example:5432"]);
        assert_eq!(hosts("user=u dbname=app host=db1 hostaddr=10.0.0.7").names, ["10.0.0.7:5432"]);
    }

    #[test]
    fn the_released_digest_of_fewer_hosts_is_recognized() {
        let released = hex::encode(&openssl::sha::sha256(b"db1:5432,db3:5432/app")[..16]);
        assert_eq!(hosts("postgres://u@db3,db1/app").digest, released);
        assert!(hosts("postgres://u@db3,db2,db1/app").partial_digests.contains(&released));
        assert!(!hosts("postgres://u@db2,db4/app").partial_digests.contains(&released));
    }
}
