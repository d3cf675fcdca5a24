//! One node that is started with etcd's flags, and plain HTTP requests to it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use super::{PATIENCE, Process, RAFTKV, eventually, free_ports, run};

pub(crate) struct Single {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) metrics: String,
    /// An address that nothing listens on, unless a flag says so.
    pub(crate) spare: String,
    pub(crate) process: Option<Process>,
}

impl Single {
    pub(crate) fn new() -> Self {
        let mut addresses = free_ports(4).into_iter().map(|port| format!("127.0.0.1:{port}"));
        let [client, peer, metrics, spare] = std::array::from_fn(|_| addresses.next().unwrap());
        Self { dir: tempfile::tempdir().unwrap(), client, peer, metrics, spare, process: None }
    }

    pub(crate) fn started(flags: &[&str]) -> Self {
        let mut node = Self::new();
        node.start(flags);
        node
    }

    /// The path of a file in the node's temporary directory.
    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// Starts the node, and waits until it is healthy. Later flags override earlier ones.
    pub(crate) fn start(&mut self, flags: &[&str]) {
        self.start_with(Command::new(RAFTKV).arg("serve"), flags);
    }

    pub(crate) fn start_with(&mut self, command: &mut Command, flags: &[&str]) {
        let mut process = self.spawn(command, flags);
        run(eventually("the node is healthy", || {
            assert!(process.child.try_wait().unwrap().is_none(), "{}", self.log());
            std::future::ready(http(&self.metrics, "GET /health", "", "").status == 200)
        }));
        self.process = Some(process);
    }

    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the node, and starts another process without waiting for it.
    pub(crate) fn spawn(&mut self, command: &mut Command, flags: &[&str]) -> Process {
        self.kill();
        command.args(["--stop-with-stdin", "--data-dir", &self.path("data")]);
        for (flag, address) in [
            ("listen-client-urls", &self.client),
            ("advertise-client-urls", &self.client),
            ("listen-peer-urls", &self.peer),
            ("initial-advertise-peer-urls", &self.peer),
            ("listen-metrics-urls", &self.metrics),
        ] {
            command.arg(format!("--{flag}=http://{address}"));
        }
        let log = std::fs::File::create(self.path("log")).unwrap();
        Process { child: command.args(flags).stdin(Stdio::piped()).stderr(log).spawn().unwrap() }
    }

    /// Calls the JSON gateway.
    pub(crate) fn post(&self, path: &str, headers: &str, body: &str) -> HttpResponse {
        http(&self.client, &format!("POST /v3/{path}"), headers, body)
    }
}

#[derive(Debug, Default)]
pub(crate) struct HttpResponse {
    /// 0 if there was no response.
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

/// Sends one request. Each of the `headers` ends with a line break.
pub(crate) fn http(address: &str, method_and_path: &str, headers: &str, body: &str) -> HttpResponse {
    let exchange = || {
        let mut stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let head = format!("{method_and_path} HTTP/1.0\r\n{headers}Content-Length: {}\r\n\r\n", body.len());
        stream.write_all((head + body).as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(HttpResponse { status, head: head.to_owned(), body: body.to_owned() })
    };
    exchange().unwrap_or_default()
}
