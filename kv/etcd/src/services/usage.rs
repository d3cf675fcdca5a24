//! raftkv's own service beside etcd's: the load of the cluster by prefix and by client.

use kv::server::Api;
use kv::server::usage::{DEPTH_MAX, Load, Order, Top, TopOptions};
use tonic::{Request, Response, Status};

use crate::messages::error::known;
use crate::proto::raftkvpb::{TopRequest, TopResponse, top_request, top_response, usage_server};

pub(crate) struct Usage(pub(crate) Api);

#[tonic::async_trait]
impl usage_server::Usage for Usage {
    async fn top(&self, request: Request<TopRequest>) -> Result<Response<TopResponse>, Status> {
        let top = self.0.monitor().top(options(request.into_inner())?).await;
        if top.members.is_empty() {
            return Err(Status::unavailable("this member is still starting"));
        }
        Ok(Response::new(response(top)))
    }
}

fn options(TopRequest { order, depth, rows_max }: TopRequest) -> Result<TopOptions, Status> {
    if depth as usize > DEPTH_MAX {
        return Err(Status::invalid_argument(format!("the depth is {depth}; it can be at most {DEPTH_MAX}")));
    }
    let mut options = TopOptions::default();
    options.order = match known("order", order)? {
        top_request::Order::Requests => Order::Requests,
        top_request::Order::Bytes => Order::Bytes,
        top_request::Order::Watchers => Order::Watchers,
        top_request::Order::Stored => Order::Stored,
    };
    options.depth = (depth > 0).then_some(depth as usize);
    if rows_max > 0 {
        options.rows_max = rows_max as usize;
    }
    Ok(options)
}

fn load(load: Load) -> top_response::Load {
    let Load { reads, writes, bytes_in, bytes_out, watchers, keys, stored_bytes, .. } = load;
    top_response::Load { reads, writes, bytes_in, bytes_out, watchers, keys, stored_bytes }
}

fn response(top: Top) -> TopResponse {
    let missing = top.missing.into_iter().map(|(member, reason)| top_response::Missing { member, reason });
    let prefixes = top
        .prefixes
        .into_iter()
        .map(|row| top_response::Prefix { prefix: row.prefix.into(), load: Some(load(row.load)) });
    let clients = top.clients.into_iter().map(|row| top_response::Client {
        kind: row.kind.to_string(),
        name: row.name,
        load: Some(load(row.load)),
        busiest_address: row.busiest_address,
        busiest_share: row.busiest_share,
    });
    TopResponse {
        members: top.members,
        missing: missing.collect(),
        total: Some(load(top.total)),
        prefixes: prefixes.collect(),
        clients: clients.collect(),
        has_sizes: top.has_sizes,
    }
}
