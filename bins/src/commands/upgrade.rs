//! The releases of the members, and `raftkv upgrade`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use etcd::proto::raftkvpb::upgrade_client::UpgradeClient;
use etcd::proto::raftkvpb::{FinishRequest, ReleaseRequest, ReleaseResponse};
use kv::client::{ClientError, ClientReason};
use kv::version::ClusterVersion;
use serde_json::json;
use tonic::Code;

use crate::cli::{GlobalArgs, UpgradeArgs, UpgradeCommand};
use crate::commands::answers::{Answer, ask_all};
use crate::commands::diagnosis::nobody_answers;
use crate::commands::login::{channel, with_token};
use crate::commands::{client, process_seed};
use crate::failure::Failure;
use crate::output::{print, print_json};

/// The only release without the service that reports releases.
const SILENT_RELEASE: &str = "0.1.0";

/// How much longer than other commands `finish` waits. The server asks all members several times, and they may be slow.
const SURVEY_TIME: Duration = Duration::from_secs(60);

/// The release of each node that has answered, by its id.
pub(crate) type Releases = BTreeMap<u64, ReleaseResponse>;

/// Asks the nodes that have answered for their releases.
pub(crate) async fn releases(answers: &[Answer], global: &GlobalArgs) -> Result<Releases, Failure> {
    let (mut releases, mut asked) = (Releases::new(), Vec::new());
    for Answer { endpoint, report, .. } in answers {
        let Ok(report) = report else { continue };
        if report.version == SILENT_RELEASE {
            let version = ClusterVersion::V2.get();
            let release = ReleaseResponse {
                release: SILENT_RELEASE.to_owned(),
                commit: "38be29ae".to_owned(),
                cluster_version: version,
                cluster_version_min: version,
                cluster_version_max: version,
                cluster_id: 0,
            };
            releases.insert(report.id, release);
        } else {
            let mut client = UpgradeClient::new(channel(global, endpoint, global.timeout)?);
            asked.push((report.id, tokio::spawn(async move { client.release(ReleaseRequest {}).await })));
        }
    }
    for (id, answer) in asked {
        if let Ok(Ok(release)) = answer.await {
            releases.insert(id, release.into_inner());
        }
    }
    Ok(releases)
}

/// The answer at each of these endpoints that names a cluster.
pub(crate) async fn clusters(
    endpoints: &[String],
    global: &GlobalArgs,
) -> Result<Vec<(String, ReleaseResponse)>, Failure> {
    let (mut asked, mut clusters) = (Vec::new(), Vec::new());
    for endpoint in endpoints {
        let mut client = UpgradeClient::new(channel(global, endpoint, global.timeout)?);
        asked.push((endpoint, tokio::spawn(async move { client.release(ReleaseRequest {}).await })));
    }
    for (endpoint, answer) in asked {
        if let Ok(Ok(release)) = answer.await {
            clusters.push((endpoint.clone(), release.into_inner()));
        }
    }
    clusters.retain(|(_, release)| release.cluster_id != 0);
    Ok(clusters)
}

/// Says what is left to do, if an upgrade has begun.
pub(crate) fn remark(releases: &Releases) -> Option<String> {
    let now = releases.values().map(|release| release.cluster_version).max().filter(|now| *now > 0)?;
    let newest =
        releases.values().map(|release| release.cluster_version_max).max().filter(|newest| *newest > now)?;
    let behind = releases.iter().filter(|(_, release)| release.cluster_version_max < newest);
    let steps: String = behind.map(|(id, _)| format!("upgrade node {id}, ")).collect();
    Some(format!("the cluster version is {now}; for version {newest}, {steps}run `raftkv upgrade finish`"))
}

pub(crate) async fn upgrade(args: UpgradeArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let UpgradeCommand::Finish = args.command;
    let answers = ask_all(&client(global, process_seed())?, &global.endpoints).await;
    let releases = releases(&answers, global).await?;
    let supported =
        |answer: &Answer| Some(releases.get(&answer.report.as_ref().ok()?.id)?.cluster_version_max);
    let Some(newest) =
        answers.iter().filter(|answer| supported(answer).is_some()).max_by_key(|it| supported(it))
    else {
        return Err(Failure::NotDone(nobody_answers(&global.endpoints)));
    };
    // An older member would report success at the newest version that it knows.
    if supported(newest) < Some(ClusterVersion::NEWEST.get()) {
        let now = releases.values().map(|release| release.cluster_version).max().unwrap_or_default();
        let old = releases.keys().map(|id| format!("; member {id} runs an older release: upgrade it"));
        return Err(Failure::NotDone(format!("the cluster version stays {now}{}", old.collect::<String>())));
    }
    let version = finish(&newest.endpoint, global).await?;
    if global.json {
        print_json(&json!({ "cluster_version": version }))?;
    } else {
        print(format!("the cluster version is {version}").as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn finish(endpoint: &str, global: &GlobalArgs) -> Result<u32, Failure> {
    let request = with_token(global, FinishRequest {});
    let channel = channel(global, endpoint, global.timeout.saturating_add(SURVEY_TIME))?;
    let status = match UpgradeClient::new(channel).finish(request).await {
        Ok(answer) => return Ok(answer.into_inner().cluster_version),
        Err(status) => status,
    };
    let reason = status.message().to_owned();
    Err(match status.code() {
        Code::FailedPrecondition => Failure::NotDone(reason),
        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
            Failure::NotDone(format!("{reason}; give a user with the role `root` with --user or RAFTKV_USER"))
        }
        _ => ClientError::Unknown(ClientReason::NoAnswer { endpoint: endpoint.to_owned(), reason }).into(),
    })
}
