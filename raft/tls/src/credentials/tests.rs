use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// A certificate and its key that OpenSSL has made for these tests.
fn made_by_openssl(name: &str) -> TlsFiles {
    let path = |name| Some(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/{name}.pem")));
    TlsFiles { cert: path(name), key: path(name), ca: path("authorities"), ..TlsFiles::default() }
}

/// Files of an authority, and of what it has signed.
struct Authority {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let ca = params.self_signed(&key).unwrap();
        std::fs::write(dir.path().join("ca"), ca.pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    /// Writes a certificate for localhost.
    fn sign(&self, name: &str, last_year: i32) -> TlsFiles {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params.serial_number = Some(name.as_bytes().to_vec().into());
        self.sign_with(name, &params)
    }

    /// A revocation list with the certificates of these names.
    fn revoke(&self, names: &[&str]) -> rcgen::CertificateRevocationList {
        let time = rcgen::date_time_ymd(2020, 1, 1);
        let revoked = names.iter().map(|name| rcgen::RevokedCertParams {
            serial_number: name.as_bytes().to_vec().into(),
            revocation_time: time,
            reason_code: None,
            invalidity_date: None,
        });
        let params = rcgen::CertificateRevocationListParams {
            this_update: time,
            next_update: rcgen::date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap()
    }

    fn sign_with(&self, name: &str, params: &CertificateParams) -> TlsFiles {
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        let path = |kind: &str| Some(self.dir.path().join(format!("{name}.{kind}")));
        let files = TlsFiles {
            cert: path("cert"),
            key: path("key"),
            ca: Some(self.dir.path().join("ca")),
            ..TlsFiles::default()
        };
        std::fs::write(files.cert.as_ref().unwrap(), cert.pem()).unwrap();
        std::fs::write(files.key.as_ref().unwrap(), key.serialize_pem()).unwrap();
        files
    }
}

/// Connects the two, and lets the client send some bytes. Returns what the server read, the client's name, and the
/// client's error, if any.
async fn exchange(
    server: &Arc<Credentials>,
    client: &Credentials,
) -> (Result<String, String>, Option<String>, String) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let remote = Remote::at("test");
    let mut accepted = server.accept(Box::new(far), &remote);
    let send = async {
        let mut stream = client.connect(Box::new(near), "localhost").await?;
        stream.write_all(b"hello").await?;
        stream.shutdown().await?;
        // With TLS 1.3, the client hears of a refusal when it reads.
        stream.read_to_end(&mut Vec::new()).await
    };
    let receive = async {
        let mut read = String::new();
        let read = accepted.read_to_string(&mut read).await.map(|_| read).map_err(|error| error.to_string());
        let _ = accepted.shutdown().await;
        drop(accepted);
        read
    };
    let (sent, received) = tokio::join!(send, receive);
    (received, remote.name().map(str::to_owned), sent.err().map(|e| e.to_string()).unwrap_or_default())
}

#[tokio::test]
async fn the_server_knows_the_name_in_the_clients_certificate() {
    let authority = Authority::new();
    let server = Credentials::load(authority.sign("server", 4000)).unwrap();
    let client = Credentials::load(authority.sign("alice", 4000)).unwrap();
    let (read, name, _) = exchange(&server, &client).await;
    assert_eq!((read.as_deref(), name.as_deref()), (Ok("hello"), Some("alice")));
    let anonymous = TlsFiles { ignore_names: true, ..server.files.clone() };
    let (read, name, _) = exchange(&Credentials::load(anonymous).unwrap(), &client).await;
    assert_eq!((read.as_deref(), name), (Ok("hello"), None));
}

#[tokio::test]
async fn both_sides_learn_why_a_connection_fails() {
    let authority = Authority::new();
    let server = Credentials::load(authority.sign("server", 4000)).unwrap();
    let expired = Credentials::load(authority.sign("late", 2020)).unwrap();
    let (read, name, error) = exchange(&server, &expired).await;
    assert!(read.unwrap_err().contains("the certificate of the other side has expired"));
    assert!(name.is_none() && error.contains("CertificateExpired"), "{error}");

    let stranger = TlsFiles { ca: Some(authority.dir.path().join("ca")), ..Authority::new().sign("x", 4000) };
    // The files of the other authority are gone with it.
    assert!(Credentials::load(stranger).is_err_and(|error| error.0.contains("cannot read")));
    let other = Authority::new();
    let stranger = TlsFiles { ca: Some(authority.dir.path().join("ca")), ..other.sign("x", 4000) };
    let (read, ..) = exchange(&server, &Credentials::load(stranger).unwrap()).await;
    assert!(read.unwrap_err().contains("no trusted authority"));

    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let (key, files) = (KeyPair::generate().unwrap(), authority.sign("ca-true", 4000));
    std::fs::write(files.cert.as_ref().unwrap(), params.signed_by(&key, &authority.issuer).unwrap().pem())
        .unwrap();
    std::fs::write(files.key.as_ref().unwrap(), key.serialize_pem()).unwrap();
    let is_authority = Credentials::load(files).unwrap();
    let (read, ..) = exchange(&server, &is_authority).await;
    assert!(read.unwrap_err().contains("basicConstraints=CA:FALSE"));
    let (_, _, error) = exchange(&is_authority, &server).await;
    assert!(error.contains("basicConstraints=CA:FALSE"), "{error}");

    let nobody = TlsFiles { ca: Some(authority.dir.path().join("ca")), ..TlsFiles::default() };
    let (read, ..) = exchange(&server, &Credentials::load(nobody).unwrap()).await;
    assert!(read.unwrap_err().contains("has sent no certificate"));

    let plain = Credentials::load(TlsFiles::default()).unwrap();
    let (read, ..) = exchange(&server, &plain).await;
    assert!(read.unwrap_err().contains("does not use TLS"));
}

#[tokio::test]
async fn p521_and_sha512_are_accepted() {
    for versions in [Versions::Only12, Versions::Only13] {
        let [p521, sha512] = ["p521", "sha512"].map(|name| TlsFiles { versions, ..made_by_openssl(name) });
        assert_eq!(connect(&p521, &sha512).await.as_deref(), Ok("sha512"));
        assert_eq!(connect(&sha512, &p521).await.as_deref(), Ok("p521"));
    }
}

#[tokio::test]
async fn what_is_not_supported_is_named() {
    let error = connect(&made_by_openssl("sha512"), &made_by_openssl("sha1")).await.unwrap_err();
    assert!(error.contains("sign it with SHA-256"), "{error}");
    let short = made_by_openssl("rsa1024");
    assert!(Credentials::load(short.clone()).is_err_and(|error| error.0.contains("use P-256")));
    let contents = short.read().unwrap();
    let verifier = short.authorities(&contents.ca.unwrap(), &Arc::default()).unwrap().of_clients().unwrap();
    let chain = pem::certificates(&contents.cert.unwrap()).unwrap();
    let error = verifier
        .verify_client_cert(&chain.certificates[0], &[], rustls::pki_types::UnixTime::now())
        .unwrap_err();
    assert!(error.to_string().contains("fewer than 2048 bits"), "{error}");
}

#[tokio::test]
async fn a_certificate_can_be_its_own_authority() {
    let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
    let path = |name: &str| Some(dir.path().join(name));
    std::fs::write(dir.path().join("key"), key.serialize_pem()).unwrap();
    let files = |name: &str, last_year| {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        std::fs::write(dir.path().join(name), params.self_signed(&key).unwrap().pem()).unwrap();
        TlsFiles { cert: path(name), key: path("key"), ca: path(name), ..TlsFiles::default() }
    };
    let good = Credentials::load(files("localhost", 4000)).unwrap();
    assert_eq!(exchange(&good, &good).await.0.as_deref(), Ok("hello"));
    let expired = Credentials::load(files("localhost", 2020)).unwrap();
    assert!(exchange(&expired, &expired).await.2.contains("has expired"));
    let misnamed = Credentials::load(files("elsewhere", 4000)).unwrap();
    let (_, _, error) = exchange(&misnamed, &misnamed).await;
    assert!(error.contains("certificate of the other side is not valid"), "{error}");
}

#[tokio::test]
async fn new_files_are_used_unless_they_are_broken() {
    let authority = Authority::new();
    let server = Credentials::load(authority.sign("server", 4000)).unwrap();
    let client = Credentials::load(authority.sign("alice", 4000)).unwrap();
    let cert = server.files.cert.clone().unwrap();
    std::fs::write(&cert, "broken").unwrap();
    server.renew(&server.files.read());
    assert_eq!(exchange(&server, &client).await.0.as_deref(), Ok("hello"));
    // A certificate for another key is just as broken: the operator replaces one file after the other.
    let other = authority.sign("other", 4000);
    std::fs::copy(other.cert.unwrap(), &cert).unwrap();
    server.renew(&server.files.read());
    assert_eq!(exchange(&server, &client).await.0.as_deref(), Ok("hello"));
    authority.sign("server", 2020);
    server.renew(&server.files.read());
    let (_, _, error) = exchange(&server, &client).await;
    assert!(error.contains("has expired"), "the new certificate is in use: {error}");
}

/// The name that the server learns, or the errors of both sides.
async fn connect(server: &TlsFiles, client: &TlsFiles) -> Result<String, String> {
    let [server, client] = [server, client].map(|files| Credentials::load(files.clone()).unwrap());
    match exchange(&server, &client).await {
        (Ok(_), name, _) => Ok(name.unwrap_or_default()),
        (Err(of_server), _, of_client) => Err(format!("{of_server}; {of_client}")),
    }
}

#[tokio::test]
async fn the_last_common_name_is_the_user_in_any_encoding() {
    let authority = Authority::new();
    let server = authority.sign("server", 4000);
    let names = ["älice".into(), rcgen::DnValue::BmpString("älice".try_into().unwrap())];
    for name in names {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "root");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), name);
        assert_eq!(connect(&server, &authority.sign_with("two", &params)).await.as_deref(), Ok("älice"));
    }
}

#[tokio::test]
async fn only_allowed_names_get_in_or_are_connected_to() {
    let authority = Authority::new();
    let (alice, bob) = (authority.sign("alice", 4000), authority.sign("bob", 4000));
    let names = |names: [&str; 2]| TlsFiles { allowed_names: names.map(str::to_owned).into(), ..bob.clone() };
    let hosts = |hosts: [&str; 2]| TlsFiles { allowed_hosts: hosts.map(str::to_owned).into(), ..bob.clone() };
    for (allowing, refusing, reason) in [
        (
            names(["carol", "alice"]),
            names(["Alice", "localhost"]),
            "common name \"alice\", which is not allowed",
        ),
        (hosts(["::1", "LOCALHOST"]), hosts(["::1", "alice"]), "none of the allowed hosts"),
    ] {
        assert!(connect(&allowing, &alice).await.is_ok() && connect(&alice, &allowing).await.is_ok());
        assert!(connect(&refusing, &alice).await.unwrap_err().contains(reason));
        assert!(connect(&alice, &refusing).await.unwrap_err().contains(reason));
    }
}

#[tokio::test]
async fn a_member_can_connect_with_another_certificate() {
    let authority = Authority::new();
    let (other, TlsFiles { cert, key, .. }) = (authority.sign("other", 4000), authority.sign("caller", 4000));
    let member = TlsFiles { client_cert: cert, client_key: key, ..authority.sign("member", 4000) };
    assert_eq!(connect(&other, &member).await.as_deref(), Ok("caller"));
    assert!(connect(&member, &TlsFiles { allowed_names: vec!["member".into()], ..other }).await.is_ok());
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_also_on_an_open_connection() {
    let authority = Authority::new();
    let (alice, bob, crl) =
        (authority.sign("alice", 4000), authority.sign("bob", 4000), authority.dir.path().join("crl"));
    let server = TlsFiles { crl: Some(crl.clone()), ..authority.sign("server", 4000) };
    std::fs::write(&crl, "junk").unwrap();
    assert!(
        Credentials::load(server.clone()).is_err_and(|error| error.0.contains("is not a revocation list"))
    );
    std::fs::write(&crl, authority.revoke(&["bob"]).der()).unwrap();
    assert!(connect(&server, &bob).await.unwrap_err().contains("is revoked"));
    assert!(connect(&bob, &server).await.unwrap_err().contains("is revoked"));

    let (server, alice) = (Credentials::load(server).unwrap(), Credentials::load(alice).unwrap());
    let (near, far) = tokio::io::duplex(1 << 16);
    let mut accepted = server.accept(Box::new(far), &Remote::at("test"));
    let (opened, flushed) = tokio::join!(alice.connect(Box::new(near), "localhost"), accepted.flush());
    let (mut opened, ()) = (opened.unwrap(), flushed.unwrap());
    opened.write_all(b"ab").await.unwrap();
    server.renew(&server.files.read());
    assert_eq!(accepted.read_u8().await.unwrap(), b'a');
    std::fs::write(&crl, [["bob"], ["alice"]].map(|names| authority.revoke(&names).pem().unwrap()).concat())
        .unwrap();
    server.renew(&server.files.read());
    assert!(accepted.read_u8().await.unwrap_err().to_string().contains("is revoked"));
    assert!(accepted.write_u8(0).await.is_err());
}

#[tokio::test]
async fn only_listed_cipher_suites_are_used() {
    const AES: &str = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    const CBC: &str = "TLS_RSA_WITH_AES_128_CBC_SHA";
    let authority = Authority::new();
    let files = authority.sign("server", 4000);
    let with = |versions, names: &str| TlsFiles {
        versions,
        cipher_suites: names.split_whitespace().map(str::to_owned).collect(),
        ..files.clone()
    };
    let chacha = "tls_ecdhe_ecdsa_with_chacha20_poly1305";
    for (listed, other, agree) in [
        (&*format!("{CBC} {AES}"), with(Versions::Only12, AES), true),
        (AES, with(Versions::Only12, chacha), false),
        (chacha, with(Versions::Only12, ""), true),
        (CBC, with(Versions::Only12, ""), false),
        (CBC, with(Versions::Only13, ""), true),
        ("TLS_AES_256_GCM_SHA384", with(Versions::Only13, "TLS_AES_128_GCM_SHA256"), false),
    ] {
        let own = with(Versions::All, listed);
        assert_eq!(connect(&own, &other).await.is_ok(), agree, "{listed}");
        assert_eq!(connect(&other, &own).await.is_ok(), agree, "{listed}");
    }
    assert!(
        Credentials::load(with(Versions::Only12, CBC))
            .is_err_and(|error| error.0.contains("no cipher suite"))
    );
}

#[tokio::test]
async fn files_work_however_they_were_saved() {
    let ways: [fn(String) -> Vec<u8>; 5] = [
        |pem| format!("\u{FEFF}{}", pem.replace('\n', "\r\n")).into(),
        |pem| format!("\u{FEFF}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |pem| format!("\n{}", pem).replace('\n', " \n    ").into(),
        |pem| [b"M\xFCller\n", pem.trim_end().as_bytes()].concat(),
        |pem| pem.trim_end().repeat(2).into(),
    ];
    for save in ways {
        let authority = Authority::new();
        let files = authority.sign("alice", 4000);
        for path in [&files.cert, &files.key, &files.ca].into_iter().flatten() {
            std::fs::write(path, save(std::fs::read_to_string(path).unwrap())).unwrap();
        }
        assert_eq!(connect(&files, &files).await.as_deref(), Ok("alice"));
    }
}

#[tokio::test]
async fn members_accept_only_each_other() {
    let (authority, other) = (Authority::new(), Authority::new());
    let net = |files| crate::environment(files).map(|environment| environment.net);
    let member = authority.sign("member", 4000);
    assert!(
        net(TlsFiles { ca: None, ..member.clone() }).is_err_and(|error| error.0.contains("an authority"))
    );
    let mut listener = net(member.clone()).unwrap().listen("127.0.0.1:0").await.unwrap();
    let address = listener.local_address().replace("127.0.0.1", "localhost");
    let stranger = TlsFiles { ca: member.ca.clone(), ..other.sign("stranger", 4000) };
    for (files, is_accepted) in [(member, true), (stranger, false)] {
        let send = async {
            let mut stream = net(files).unwrap().connect(&address).await?;
            stream.write_u8(7).await.and(stream.flush().await).map(|()| stream)
        };
        let (_stream, received) = tokio::join!(send, async { listener.accept().await?.0.read_u8().await });
        assert_eq!(received.ok(), is_accepted.then_some(7));
    }
}

#[tokio::test]
async fn a_certificate_for_any_usage_is_accepted_and_checked_like_others() {
    use rcgen::ExtendedKeyUsagePurpose::{Any, CodeSigning};
    let (authority, stranger) = (Authority::new(), Authority::new());
    let sign = |by: &Authority, name: &str, host: &str, usage, last_year| {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.extended_key_usages, params.not_after) = (vec![usage], rcgen::date_time_ymd(last_year, 1, 1));
        TlsFiles { ca: Some(authority.dir.path().join("ca")), ..by.sign_with(name, &params) }
    };
    let any = sign(&authority, "any", "localhost", Any, 4000);
    assert_eq!(connect(&any, &any).await.as_deref(), Ok("any"));
    for (files, expected) in [
        (sign(&stranger, "stranger", "localhost", Any, 4000), "no trusted authority"),
        (sign(&authority, "old", "localhost", Any, 2001), "has expired"),
        (sign(&authority, "code", "localhost", CodeSigning, 4000), "wrong extendedKeyUsage"),
    ] {
        for refused in [connect(&any, &files).await, connect(&files, &any).await] {
            assert!(refused.as_ref().is_err_and(|error| error.contains(expected)), "{expected}: {refused:?}");
        }
    }
    let elsewhere = connect(&sign(&authority, "far", "elsewhere", Any, 4000), &any).await.unwrap_err();
    assert!(elsewhere.contains("not valid for name"), "{elsewhere}");
}

#[test]
fn a_critical_extension_that_is_not_supported_is_named() {
    let (authority, mut params) = (Authority::new(), CertificateParams::default());
    // The policy `anyPolicy`.
    let policies = vec![0x30, 8, 0x30, 6, 6, 4, 0x55, 0x1d, 0x20, 0];
    params.custom_extensions.push(rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 32], policies));
    params.custom_extensions[0].set_criticality(true);
    let files = authority.sign_with("policy", &params);
    let read =
        |path: &Option<PathBuf>| certificates("", &std::fs::read(path.as_ref().unwrap()).unwrap()).unwrap();
    let verifier = Authorities::new(read(&files.ca), Arc::default()).unwrap().of_clients().unwrap();
    let of_other_side =
        verifier.verify_client_cert(&read(&files.cert)[0], &[], rustls::pki_types::UnixTime::now());
    for error in [of_other_side.unwrap_err().to_string(), Credentials::load(files).err().unwrap().to_string()]
    {
        assert!(error.contains("has the critical extension certificatePolicies"), "{error}");
    }
}

#[tokio::test]
async fn a_bundle_works_without_a_last_certificate_that_is_cut_off() {
    let authority = Authority::new();
    let files = authority.sign("member", 4000);
    let ca = files.ca.clone().unwrap();
    let whole = std::fs::read_to_string(&ca).unwrap();
    for end in [14, 100, whole.len() - 8] {
        std::fs::write(&ca, [&whole, &whole[..end]].concat()).unwrap();
        assert_eq!(connect(&files, &files).await.as_deref(), Ok("member"), "{end}");
    }
    std::fs::write(&ca, &whole[..100]).unwrap();
    assert!(Credentials::load(files).err().unwrap().to_string().contains("it is cut off"));
}
