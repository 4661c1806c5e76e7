//! Tests of service calls on a whole member that runs step by step.

mod concurrency;
mod fairness;
mod renewals;

use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb as pb;

use crate::work_tests::member::with_member;

#[test]
fn generated_lease_id_skips_existing_leases() {
    const EXISTING_LEASES: i64 = 20;
    with_member(async |member, client| {
        // Each of the grants below also consumes a generated ID, so skip that many.
        let first = member.state.raft.next_lease_id() + EXISTING_LEASES + 1;
        let grant = |id| pb::LeaseGrantRequest { id, ttl: 60 };
        member.load(RequestKind::LeaseGrant, (first..first + EXISTING_LEASES).map(grant));
        let call = client.unary("/etcdserverpb.Lease/LeaseGrant", &grant(0)).await;
        member.replicate(1).await;
        let granted: pb::LeaseGrantResponse = call.read_response().await;
        assert_eq!(granted.id, first + EXISTING_LEASES);
    });
}

#[test]
fn unauthorized_user_changes_do_not_hash_passwords() {
    const INVALID_ARGUMENT: &str = "3";
    with_member(async |member, client| {
        member.add_root();
        member.load(RequestKind::AuthEnable, [pb::AuthEnableRequest {}]);
        let name = "root".to_owned();
        let password = "secret".to_owned();
        let add = pb::AuthUserAddRequest {
            name: name.clone(),
            password: password.clone(),
            ..Default::default()
        };
        let added = client.unary("/etcdserverpb.Auth/UserAdd", &add).await;
        assert_eq!(added.error_code().await, INVALID_ARGUMENT);
        let hashed_password = String::new();
        let change = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
        let changed = client.unary("/etcdserverpb.Auth/UserChangePassword", &change).await;
        assert_eq!(changed.error_code().await, INVALID_ARGUMENT);
        assert!(member.state.auth.passwords.are_unused());
    });
}
