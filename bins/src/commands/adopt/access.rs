//! Finds a way to reach a running etcd, from its own settings.

use etcd::internal::{Inspection, SourceStatus};

use crate::cli::SourceArgs;
use crate::etcd_settings::EtcdSettings;
use crate::failure::Failure;
use crate::source;

/// An etcd that has answered.
pub(in crate::commands) struct Access {
    /// The URL, certificates and user that have worked.
    pub(in crate::commands) args: SourceArgs,
    pub(in crate::commands) status: SourceStatus,
}

/// Tries each URL of etcd with each of its certificates, unless `given` has one.
pub(in crate::commands) async fn find(etcd: &EtcdSettings, given: &SourceArgs) -> Result<Access, Failure> {
    let listened = etcd
        .listen_client_urls()
        .into_iter()
        .map(|url| url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:"));
    let urls = listened.chain(etcd.advertise_client_urls().into_iter().map(str::to_owned));
    let mut failures = Vec::new();
    for url in urls.filter(|url| url.starts_with("http")) {
        for args in ways(etcd, given, &url) {
            match try_with(&args).await {
                Ok(status) => return Ok(Access { args, status }),
                Err(failure) if !failures.contains(&failure) => failures.push(failure),
                Err(_) => {}
            }
        }
    }
    let has_tls = etcd.get("cert-file").is_some();
    let advice = if has_tls {
        ". Name other certificates with --source-cacert, --source-cert and --source-key"
    } else {
        ""
    };
    Err(Failure::NotDone(format!("cannot reach etcd: {}{advice}", failures.join("; "))))
}

fn ways(etcd: &EtcdSettings, given: &SourceArgs, url: &str) -> Vec<SourceArgs> {
    let plain = SourceArgs {
        source: vec![url.to_owned()],
        source_user: given.source_user.clone(),
        source_password_file: given.source_password_file.clone(),
        ..SourceArgs::default()
    };
    if !url.starts_with("https") {
        return vec![plain];
    }
    let authorities = ["trusted-ca-file", "peer-trusted-ca-file", "cert-file"];
    let source_cacert =
        given.source_cacert.clone().or_else(|| authorities.iter().find_map(|flag| etcd.path(flag)));
    let with = |source_cert, source_key| SourceArgs {
        source_cacert: source_cacert.clone(),
        source_cert,
        source_key,
        ..plain.clone()
    };
    if given.source_cert.is_some() || etcd.get("trusted-ca-file").is_none() {
        return vec![with(given.source_cert.clone(), given.source_key.clone())];
    }
    let pair = |prefix: &str| {
        Some(with(Some(etcd.path(&format!("{prefix}cert-file"))?), etcd.path(&format!("{prefix}key-file"))))
    };
    ["client-", "peer-client-", "peer-", ""].into_iter().filter_map(pair).collect()
}

async fn try_with(args: &SourceArgs) -> Result<SourceStatus, String> {
    let source = source::connect(args).map_err(|failure| failure.to_string())?;
    let inspected = async {
        let inspection = Inspection::of(&source).await?;
        // Only the role `root` may ask this, and following needs that role.
        inspection.takes_certificates_for_users().await?;
        inspection.status().await
    };
    inspected.await.map_err(|problem| problem.to_string())
}
