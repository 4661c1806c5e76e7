//! The users of a site. Clients and the operator identify themselves with certificates.

use etched_apply::raft_request::RequestKind;
use etched_authentication::Credentials;
use etched_member::state::member::MemberState;
use etched_proto::{authpb, etcdserverpb as pb};
use prost::Message as _;

/// The user of all clients, and its role.
const APP: &str = "app";

pub(super) fn app() -> Credentials {
    Credentials::new(None, Some(APP), false)
}

/// Creates `root` and a user who may write all keys, and enables authentication.
pub(super) async fn enable(member: &MemberState) {
    let mut requests = Vec::new();
    for name in ["root", APP].map(str::to_owned) {
        let options = Some(authpb::UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        let role = pb::AuthRoleAddRequest { name: name.clone() };
        let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
        requests.push((RequestKind::AuthUserAdd, user.encode_to_vec()));
        requests.push((RequestKind::AuthRoleAdd, role.encode_to_vec()));
        requests.push((RequestKind::AuthUserGrantRole, grant.encode_to_vec()));
    }
    let perm = Some(authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite as i32,
        key: "\0".into(),
        range_end: "\0".into(),
    });
    let permit = pb::AuthRoleGrantPermissionRequest { name: APP.to_owned(), perm };
    requests.push((RequestKind::AuthRoleGrantPermission, permit.encode_to_vec()));
    requests.push((RequestKind::AuthEnable, Vec::new()));
    for (kind, body) in requests {
        let result = member.propose(app(), kind, &body).await.and_then(|outcome| outcome.result);
        assert!(result.is_ok(), "{kind:?} fails without a fault: {result:?}");
    }
}
