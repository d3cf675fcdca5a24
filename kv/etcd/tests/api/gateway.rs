//! JSON over HTTP.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use raft::clock::{self, RealClock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::cluster::{CONNECTIONS_MAX, Cluster, run};

/// Sends a request and returns the status and the body.
pub(super) async fn send(address: &str, method: &str, path: &str, body: &str) -> (u16, String) {
    send_with("", address, method, path, body).await
}

/// Like [`send`], with more headers.
pub(super) async fn send_with(
    headers: &str,
    address: &str,
    method: &str,
    path: &str,
    body: &str,
) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let length = body.len();
    let request =
        format!("{method} {path} HTTP/1.0\r\nHost: x\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// The answer without the ids and the term.
fn shown(body: &str) -> String {
    let mut value: serde_json::Value = serde_json::from_str(body).unwrap_or_else(|_| panic!("{body}"));
    let header = match &mut value["result"] {
        serde_json::Value::Object(result) => result.get_mut("header"),
        _ => value.get_mut("header"),
    };
    if let Some(header) = header.and_then(|header| header.as_object_mut()) {
        header.retain(|name, _| name == "revision");
    }
    value.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    value.to_string()
}

#[test]
fn the_gateway_answers_like_that_of_etcd() {
    run(async {
        let cluster = Cluster::start(1).await;
        let address = cluster.address(1);
        let cases = [
            ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#, 200, r#"{"header":{"revision":"2"}}"#),
            (
                "/v3beta/kv/range",
                r#"{"key":"Zm9v","unknown":1,"sort_order":"0"} and more"#,
                200,
                r#"{"count":"1","header":{"revision":"2"},"kvs":[{"create_revision":"2","key":"Zm9v","mod_revision":"2","value":"YmFy","version":"1"}]}"#,
            ),
            (
                "/v3/kv/range",
                "",
                400,
                r#"{"code":3,"error":"etcdserver: key is not provided","message":"etcdserver: key is not provided"}"#,
            ),
            (
                "/v3/lease/revoke",
                r#"{"ID":"7"}"#,
                404,
                r#"{"code":5,"error":"etcdserver: requested lease not found","message":"etcdserver: requested lease not found"}"#,
            ),
            (
                "/v3/lease/keepalive",
                r#"{"ID":"7"}"#,
                200,
                r#"{"result":{"ID":"7","header":{"revision":"2"}}}"#,
            ),
        ];
        for (path, body, status, expected) in cases {
            let (answered, answer) = send(&address, "POST", path, body).await;
            assert_eq!((answered, &*shown(&answer)), (status, expected), "{path} {body}");
        }
        let misspelt = r#"{"name":"r","perm":{"permType":"write","key":"Zm9v"}}"#;
        for (path, body) in [
            ("/v3/kv/range", r#"{"key":"?"}"#),
            ("/v3/kv/range", "junk"),
            ("/v3/kv/put", "[]"),
            ("/v3/kv/range", r#"{"key":"Zm9v","sort_order":"descend"}"#),
            ("/v3/auth/role/grant", misspelt),
        ] {
            let (status, answer) = send(&address, "POST", path, body).await;
            assert_eq!(status, 400, "{answer}");
            assert!(answer.contains(r#""code":3"#), "{answer}");
        }
        assert_eq!(send(&address, "GET", "/v3/kv/range", "").await.0, 405);
        assert_eq!(send(&address, "POST", "/v3/kv/nothing", "{}").await.0, 404);
        assert_eq!(send(&address, "GET", "/nothing", "").await.0, 404);
        assert_eq!(send(&address, "GET", "//health", "").await.0, 307);
        assert_eq!(send(&address, "POST", "/v3//kv/range", "").await.0, 307);
    });
}

#[test]
fn operators_can_ask_for_version_and_health() {
    run(async {
        let cluster = Cluster::start(1).await;
        let address = cluster.address(1);
        let (status, version) = send(&address, "GET", "/version", "").await;
        let version: serde_json::Value = serde_json::from_str(&version).unwrap();
        assert!(status == 200 && version["etcdserver"].as_str().unwrap().starts_with("3.7."), "{version}");
        assert_eq!((&version["etcdcluster"], &version["storage"]), (&"3.7.0".into(), &"3.6.0".into()));
        // A read waits for the first leader, a health check does not.
        let (status, answer) = send(&address, "POST", "/v3/kv/range", r#"{"key":"Zm9v"}"#).await;
        assert_eq!(status, 200, "{answer}");
        let health = send(&address, "GET", "/health", "").await;
        assert_eq!(health, (200, r#"{"health":"true","reason":""}"#.to_owned()));
        for page in ["/livez", "/readyz"] {
            assert_eq!(send(&address, "GET", page, "").await, (200, "ok\n".to_owned()));
        }
        let verbose = "[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n".to_owned();
        let page = "/readyz?verbose&exclude=data_corruption";
        assert_eq!(send(&address, "GET", page, "").await, (200, verbose));
        let verbose = "[+]data_corruption ok\nok\n".to_owned();
        assert_eq!(send(&address, "GET", "/readyz/data_corruption?verbose=true", "").await, (200, verbose));
        assert_eq!(send(&address, "GET", "/livez/linearizable_read", "").await.0, 404);
    });
}

#[test]
fn a_stream_can_use_websocket() {
    run(async {
        let cluster = Cluster::start(1).await;
        let address = cluster.address(1);
        // Base64 may be divided into lines.
        let put = |value: &str| format!(r#"{{"key":"Zm9v","value":"{value}"}}"#);
        assert_eq!(send(&address, "POST", "/v3/kv/put", &put("YmFy\\n")).await.0, 200);
        let stream = TcpStream::connect(&address).await.unwrap();
        let url = format!("ws://{address}/v3/watch");
        let (mut socket, _) = tokio_tungstenite::client_async(url, stream).await.unwrap();
        for id in [5, 6] {
            let create = format!(r#"{{"create_request":{{"key":"Zm9v","watch_id":{id}}}}}"#);
            socket.send(create.into()).await.unwrap();
            let created = socket.next().await.unwrap().unwrap().into_text().unwrap();
            assert!(created.contains(&format!(r#""watch_id":"{id}","created":true"#)), "{created}");
        }
        socket.send(r#"{"cancel_request":{"watch_id":5}}"#.into()).await.unwrap();
        assert!(socket.next().await.unwrap().unwrap().into_text().unwrap().contains(r#""canceled":true"#));
        send(&address, "POST", "/v3/kv/put", &put("YmF6")).await;
        let event = socket.next().await.unwrap().unwrap().into_text().unwrap();
        assert!(event.contains(r#""watch_id":"6""#) && event.contains(r#""value":"YmF6""#), "{event}");
        socket.send(r#"{"create_request":[]}"#.into()).await.unwrap();
        let reason = socket.next().await.unwrap().unwrap().into_text().unwrap();
        assert!(reason.starts_with("create_request must be an object"), "{reason}");
    });
}

#[test]
fn a_websocket_counts_as_a_connection() {
    run(async {
        let cluster = Cluster::start(1).await;
        let address = cluster.address(1);
        let open = || async {
            let stream = TcpStream::connect(&address).await.unwrap();
            tokio_tungstenite::client_async(format!("ws://{address}/v3/watch"), stream).await
        };
        let mut sockets = Vec::new();
        while let Ok((socket, _)) = open().await {
            sockets.push(socket);
            assert!(sockets.len() <= CONNECTIONS_MAX, "there is no limit");
        }
        sockets.pop();
        // The server notices a little later that the client has left.
        while open().await.is_err() {}
    });
}

#[test]
fn a_request_ends_at_its_timeout() {
    run(async {
        let cluster = Cluster::start(1).await;
        let address = cluster.address(1);
        let lock = |lease| format!(r#"{{"name":"bG9jaw==","lease":{lease}}}"#);
        for lease in [1, 2] {
            send(&address, "POST", "/v3/lease/grant", &format!(r#"{{"ID":{lease},"TTL":3600}}"#)).await;
        }
        assert_eq!(send(&address, "POST", "/v3/lock/lock", &lock(1)).await.0, 200);
        let soon = "Grpc-Timeout: 300m\r\n";
        assert_eq!(send_with(soon, &address, "POST", "/v3/lock/lock", &lock(2)).await.0, 504);
        let watch = r#"{"create_request":{"key":"Zm9v"}}"#;
        let (_, lines) = send_with(soon, &address, "POST", "/v3/watch", watch).await;
        assert!(lines.lines().last().unwrap().contains(r#""code":4"#), "{lines}");
        assert_eq!(send_with("Grpc-Timeout: 5\r\n", &address, "POST", "/v3/watch", watch).await.0, 400);
    });
}

#[test]
fn a_token_can_be_sent_as_metadata() {
    run(async {
        let cluster = Cluster::start(1).await;
        let address = cluster.address(1);
        let root = r#"{"name":"root","password":"pw","user":"root","role":"root"}"#;
        for path in ["user/add", "user/grant", "enable"] {
            assert_eq!(send(&address, "POST", &format!("/v3/auth/{path}"), root).await.0, 200);
        }
        let (_, answer) = send(&address, "POST", "/v3/auth/authenticate", root).await;
        let token = serde_json::from_str::<serde_json::Value>(&answer).unwrap()["token"].take();
        for (name, status) in
            [("Grpc-Metadata-Token", 200), ("grpc-metadata-authorization", 200), ("Token", 400)]
        {
            // The second header would make the service expect a compressed message.
            let headers =
                format!("{name}: {}\r\nGrpc-Metadata-Grpc-Encoding: x\r\n", token.as_str().unwrap());
            let (answered, answer) =
                send_with(&headers, &address, "POST", "/v3/kv/range", r#"{"key":"aw=="}"#).await;
            assert_eq!(answered, status, "{name}: {answer}");
        }
    });
}

#[test]
fn a_websocket_cannot_fill_the_memory() {
    run(async {
        let cluster = Cluster::start(1).await;
        let address = cluster.address(1);
        let open = || async {
            let stream = TcpStream::connect(&address).await.unwrap();
            tokio_tungstenite::client_async(format!("ws://{address}/v3/watch"), stream).await.unwrap().0
        };
        // The head of a text with 1 MiB, which is masked with zeros.
        let mut large = open().await;
        large.get_mut().write_all(b"\x81\xff\0\0\0\0\0\x10\0\0\0\0\0\0").await.unwrap();
        let reason = large.next().await.unwrap().unwrap().into_text().unwrap();
        assert!(reason.contains("too long"), "{reason}");

        // The system's buffers hold far less than 256 MiB.
        let mut deaf = open().await;
        let pings = [&b"\x89\xfd\0\0\0\0"[..], &[0; 125]].concat().repeat(500);
        for _ in 0..4096 {
            let sent = clock::timeout(&RealClock, Duration::from_secs(1), deaf.get_mut().write_all(&pings));
            let Ok(sent) = sent.await else { return };
            sent.unwrap();
        }
        panic!("the server reads pings although nobody reads its pongs");
    });
}
