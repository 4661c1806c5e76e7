//! Tests that an entry is authorized against the permissions at its position in the raft log.

use etched_apply::applier::Notice;
use etched_apply::error::Error;
use etched_apply::raft_request::{AuthRequest, Request};
use etched_apply::response::{ApplyResponse, AuthResponse};
use etched_permissions::Caller;
use etched_proto::authpb::{Permission, UserAddOptions, permission};
use etched_proto::etcdserverpb as pb;

use crate::support::{Member, grant, put, revoke};

fn auth(request: AuthRequest) -> Request {
    Request::Auth(Box::new(request))
}

fn add_role(name: &str) -> Request {
    auth(AuthRequest::AuthRoleAdd(pb::AuthRoleAddRequest { name: name.to_owned() }))
}

fn get_user(name: &str) -> Request {
    auth(AuthRequest::AuthUserGet(pb::AuthUserGetRequest { name: name.to_owned() }))
}

fn get_role(role: &str) -> Request {
    auth(AuthRequest::AuthRoleGet(pb::AuthRoleGetRequest { role: role.to_owned() }))
}

fn write_permission_for_a() -> Permission {
    let perm_type = permission::Type::Readwrite as i32;
    Permission { perm_type, key: "a".into(), ..Default::default() }
}

/// Authentication is enabled. The user and the role `app` may write the key `a`. The key `b` has lease 5.
fn member_with_auth() -> Member {
    let mut member = Member::new();
    for name in ["root", "app"].map(str::to_owned) {
        let options = Some(UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        member.accept([auth(AuthRequest::AuthUserAdd(user)), add_role(&name)]);
        let role = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
        member.accept([auth(AuthRequest::AuthUserGrantRole(role))]);
    }
    let perm = pb::AuthRoleGrantPermissionRequest {
        name: "app".into(),
        perm: Some(write_permission_for_a()),
    };
    member.accept([auth(AuthRequest::AuthRoleGrantPermission(perm)), grant(5), put("b", 5)]);
    assert!(!member.state.users.is_enabled());
    member.accept([auth(AuthRequest::AuthEnable(pb::AuthEnableRequest {}))]);
    member
}

fn sign_in(member: &mut Member, username: &str) {
    let revision = member.state.users.revision();
    member.caller = Caller { username: username.to_owned(), revision };
}

fn auth_response(member: &mut Member, request: Request) -> AuthResponse {
    match member.apply(request).response {
        Ok(ApplyResponse::Auth(response)) => *response,
        other => panic!("{other:?}"),
    }
}

fn names(names: &[&str]) -> AuthResponse {
    AuthResponse::Names(names.iter().map(|name| (*name).to_owned()).collect())
}

#[test]
fn user_can_write_or_revoke_only_permitted_keys() {
    let mut member = member_with_auth();
    assert_eq!(member.refused(put("a", 0)), Error::UserEmpty);
    sign_in(&mut member, "app");
    member.accept([put("a", 0)]);
    assert_eq!(member.refused(put("b", 0)), Error::PermissionDenied);
    assert_eq!(member.refused(revoke(5)), Error::PermissionDenied);
}

#[test]
fn user_can_read_only_own_roles() {
    let mut member = member_with_auth();
    sign_in(&mut member, "app");
    assert_eq!(auth_response(&mut member, get_user("app")), names(&["app"]));
    assert_eq!(
        auth_response(&mut member, get_role("app")),
        AuthResponse::Permissions(vec![write_permission_for_a()])
    );
    for request in [get_user("root"), get_role("root"), add_role("other")] {
        assert_eq!(member.refused(request), Error::PermissionDenied);
    }
}

#[test]
fn auth_notice_reports_whether_users_or_roles_changed() {
    let mut member = member_with_auth();
    sign_in(&mut member, "root");
    let list = || auth(AuthRequest::AuthUserList(pb::AuthUserListRequest {}));
    assert_eq!(auth_response(&mut member, list()), names(&["app", "root"]));
    for (request, expected) in [(list(), false), (add_role("other"), true)] {
        let notice = member.apply(request).notice.expect("an auth request produces a notice");
        assert!(matches!(*notice, Notice::Auth { changed, .. } if changed == expected));
    }
}
