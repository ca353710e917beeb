//! etcd's service `Cluster`. The id of a member is that of its node.

use tonic::{Request, Response, Status};
use understudy_etcd_api::etcdserverpb as pb;
use understudy_rules::access::{self, Need};

use crate::backend::{Backend, Call};
use crate::error::{refused, translate};

pub(crate) struct ClusterService {
    backend: Backend,
    /// The cluster state has it only a moment after the start.
    own_url: String,
}

impl ClusterService {
    pub fn new(backend: Backend, own_url: String) -> Self {
        Self { backend, own_url }
    }
}

#[understudy_macros::grpc_service]
impl pb::cluster_server::Cluster for ClusterService {
    /// Needs no user, because Patroni asks before it logs in. Only users learn the peer addresses.
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let (call, view) = (Call::of(&request)?, self.backend.database().view());
        view.check_knows_users("the list of members").map_err(translate)?;
        let is_user = access::check(view.access(), &call.caller, Need::User).is_ok();
        let scheme = self.own_url.split_once(':').map_or("http", |(scheme, _)| scheme);
        let members = view.cluster.members.iter().map(|(id, member)| {
            let url = if *id == view.me { &self.own_url } else { &member.tags.etcd_url };
            // Clients spread their requests over all URLs of the list.
            let has_current_data = member.kind.has_data() && !view.cluster.is_delayed(*id);
            pb::Member {
                id: id.get(),
                name: member.name.to_string(),
                peer_ur_ls: is_user.then(|| format!("{scheme}://{}", member.address)).into_iter().collect(),
                client_ur_ls: (has_current_data && !url.is_empty()).then(|| url.clone()).into_iter().collect(),
                is_learner: !member.voter,
            }
        });
        Ok(Response::new(pb::MemberListResponse { header: Some(self.backend.header()), members: members.collect() }))
    }

    async fn member_add(&self, _: Request<pb::MemberAddRequest>) -> Result<Response<pb::MemberAddResponse>, Status> {
        Err(refused("add members", "start the node with --join, or run `understudy members add`"))
    }

    async fn member_remove(
        &self,
        _: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        Err(refused("remove members", "run `understudy members remove`"))
    }

    async fn member_update(
        &self,
        _: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        Err(refused("change members", "run `understudy members set-address`"))
    }

    async fn member_promote(
        &self,
        _: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        Err(refused("promote members", "a new member gets its vote automatically, as `understudy members list` shows"))
    }
}
