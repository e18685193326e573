//! The `Auth` service, on kvorum's users and roles.

use bytes::Bytes;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus, to_status};
use crate::keys::{all_keys, is_single, selected};
use crate::pb;
use crate::pb::authpb::Permission;
use crate::pb::authpb::permission::Type;
use kvorum_access::{AccessLevel, Grant, GrantScope};
use kvorum_protocol::v1;
use kvorum_protocol::v1::change_access_request::What;
use kvorum_types::{ErrorKind, KeyRange};

/// In etcd, the role with this name may do everything. kvorum's user with this name is built in.
const ROOT: &str = "root";
/// As the `range_end` of a permission, a single zero byte means that the range has no end.
const UNBOUNDED_END: Bytes = Bytes::from_static(&[0]);

/// The responses to all changes have the same encoding: only a header.
type Changed = Result<pb::AuthUserAddResponse, Status>;

async fn users_and_roles(call: &EtcdCall) -> Result<v1::ListAccessReply, Status> {
    call.admitted.node.list_access().await.or_status()
}

async fn find_user(call: &EtcdCall, name: &str) -> Result<v1::User, Status> {
    let users = users_and_roles(call).await?.users;
    users
        .into_iter()
        .find(|user| user.name == name)
        .ok_or_else(errors::user_not_found)
}

async fn find_role(call: &EtcdCall, name: &str) -> Result<v1::Role, Status> {
    let roles = users_and_roles(call).await?.roles;
    roles
        .into_iter()
        .find(|role| role.name == name)
        .ok_or_else(errors::role_not_found)
}

async fn change(call: &EtcdCall, name: &str, what: What) -> Changed {
    let request = v1::ChangeAccessRequest {
        name: name.into(),
        what: Some(what),
    };
    call.admitted
        .node
        .change_access(&call.admitted.caller, request)
        .await
        .or_status()?;
    Ok(pb::AuthUserAddResponse {
        header: call.recent_header(),
    })
}

pub async fn enable(
    call: &EtcdCall,
    _: pb::AuthEnableRequest,
) -> Result<pb::AuthEnableResponse, Status> {
    if call.admitted.node.uses_tls() {
        Ok(pb::AuthEnableResponse {
            header: call.recent_header(),
        })
    } else {
        Err(Status::failed_precondition(
            "kvorum: users are checked only with TLS. Nothing was changed: restart the nodes with --tls-ca, --tls-cert and \
             --tls-key",
        ))
    }
}

pub async fn disable(
    call: &EtcdCall,
    _: pb::AuthDisableRequest,
) -> Result<pb::AuthDisableResponse, Status> {
    if call.admitted.node.uses_tls() {
        Err(Status::failed_precondition(
            "kvorum: nodes with TLS always check users. Nothing was changed",
        ))
    } else {
        Ok(pb::AuthDisableResponse {
            header: call.recent_header(),
        })
    }
}

pub async fn status(
    call: &EtcdCall,
    _: pb::AuthStatusRequest,
) -> Result<pb::AuthStatusResponse, Status> {
    Ok(pb::AuthStatusResponse {
        header: call.recent_header(),
        enabled: call.admitted.node.uses_tls(),
    })
}

pub async fn authenticate(
    call: &EtcdCall,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    if !call.admitted.node.uses_tls() {
        return Err(errors::authentication_disabled());
    }

    let login = v1::LoginRequest {
        user: request.name,
        password: request.password,
        lifetime_s: 0,
        renew_on_use: true,
    };
    match call
        .admitted
        .node
        .log_in(&call.admitted.caller, login)
        .await
    {
        Ok(reply) => Ok(pb::AuthenticateResponse {
            header: call.recent_header(),
            token: reply.token,
        }),
        Err(error) if error.kind == ErrorKind::Denied => Err(errors::with_details(
            errors::authentication_failed(),
            &error.message,
        )),
        Err(error) => Err(to_status(error)),
    }
}

fn check_not_hashed(hashed_password: &str) -> Result<(), Status> {
    match hashed_password {
        "" => Ok(()),
        _ => Err(Status::invalid_argument(
            "kvorum: hashed passwords are not supported: send the password itself",
        )),
    }
}

pub async fn user_add(call: &EtcdCall, request: pb::AuthUserAddRequest) -> Changed {
    check_not_hashed(&request.hashed_password)?;
    let users = users_and_roles(call).await?.users;
    if users.iter().any(|user| user.name == request.name) {
        return Err(errors::user_exists());
    }

    let has_password = request.options.is_none_or(|options| !options.no_password);
    let password = if has_password {
        request.password
    } else {
        String::new()
    };
    let user = v1::CreateUser {
        password,
        ..Default::default()
    };
    change(call, &request.name, What::CreateUser(user)).await
}

pub async fn user_get(
    call: &EtcdCall,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse, Status> {
    let roles = find_user(call, &request.name).await?.roles;
    Ok(pb::AuthUserGetResponse {
        header: call.recent_header(),
        roles,
    })
}

pub async fn user_list(
    call: &EtcdCall,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse, Status> {
    let users = users_and_roles(call)
        .await?
        .users
        .into_iter()
        .map(|user| user.name)
        .collect();
    Ok(pb::AuthUserListResponse {
        header: call.recent_header(),
        users,
    })
}

pub async fn user_delete(call: &EtcdCall, request: pb::AuthUserDeleteRequest) -> Changed {
    find_user(call, &request.name).await?;
    change(call, &request.name, What::DropUser(true)).await
}

pub async fn user_change_password(
    call: &EtcdCall,
    request: pb::AuthUserChangePasswordRequest,
) -> Changed {
    check_not_hashed(&request.hashed_password)?;
    find_user(call, &request.name).await?;
    change(call, &request.name, What::SetPassword(request.password)).await
}

pub async fn user_grant_role(call: &EtcdCall, request: pb::AuthUserGrantRoleRequest) -> Changed {
    let existing = users_and_roles(call).await?;
    if existing.users.iter().all(|user| user.name != request.user) {
        return Err(errors::user_not_found());
    }

    // The role `root` is created when it is first granted.
    if existing.roles.iter().all(|role| role.name != request.role) {
        if request.role != ROOT {
            return Err(errors::role_not_found());
        }
        role_add(call, pb::AuthRoleAddRequest { name: ROOT.into() }).await?;
    }
    change(call, &request.user, What::AddRole(request.role)).await
}

pub async fn user_revoke_role(call: &EtcdCall, request: pb::AuthUserRevokeRoleRequest) -> Changed {
    let user = find_user(call, &request.name).await?;
    if !user.roles.contains(&request.role) {
        return Err(errors::role_not_granted());
    }
    change(call, &request.name, What::RemoveRole(request.role)).await
}

pub async fn role_add(call: &EtcdCall, request: pb::AuthRoleAddRequest) -> Changed {
    let roles = users_and_roles(call).await?.roles;
    if roles.iter().any(|role| role.name == request.name) {
        return Err(errors::role_exists());
    }

    let response = change(call, &request.name, What::CreateRole(true)).await?;
    if request.name == ROOT {
        let everything = v1::Grant {
            level: "admin".into(),
            scope: "cluster".into(),
            target: Bytes::new(),
        };
        change(call, ROOT, What::Grant(everything)).await?;
    }
    Ok(response)
}

/// Returns the permissions of a role for etcd's keys. Grants for other objects are omitted.
pub async fn role_get(
    call: &EtcdCall,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse, Status> {
    let visible = call.prefix().stored_range(&all_keys());
    let mut perm: Vec<_> = find_role(call, &request.role)
        .await?
        .grants
        .iter()
        .filter_map(|grant| to_permission(call, grant, &visible))
        .collect();
    perm.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(pb::AuthRoleGetResponse {
        header: call.recent_header(),
        perm,
    })
}

/// Converts the part of a grant that lies in `visible`, the stored range of etcd's keys. `None` if there is no such part.
fn to_permission(call: &EtcdCall, grant: &v1::Grant, visible: &KeyRange) -> Option<Permission> {
    let grant = parse(grant)?;
    let (kind, keys) = match (grant.scope, grant.level) {
        (GrantScope::Cluster, AccessLevel::Admin) => (Type::Readwrite, KeyRange::all()),
        (GrantScope::WriteOnlyRange, _) => (Type::Write, grant.keys()?),
        (_, AccessLevel::Read) => (Type::Read, grant.keys()?),
        _ => (Type::Readwrite, grant.keys()?),
    };
    let keys = keys.intersect(visible)?;

    // An end without etcd's prefix lies beyond all of etcd's keys. A permission for a single key has an empty end.
    let end = keys
        .end
        .as_ref()
        .and_then(|end| call.prefix().strip(end))
        .unwrap_or(UNBOUNDED_END);
    let range_end = if is_single(&keys) { Bytes::new() } else { end };
    Some(Permission {
        perm_type: kind.into(),
        key: call.prefix().strip(&keys.start)?,
        range_end,
    })
}

pub async fn role_list(
    call: &EtcdCall,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse, Status> {
    let roles = users_and_roles(call)
        .await?
        .roles
        .into_iter()
        .map(|role| role.name)
        .collect();
    Ok(pb::AuthRoleListResponse {
        header: call.recent_header(),
        roles,
    })
}

pub async fn role_delete(call: &EtcdCall, request: pb::AuthRoleDeleteRequest) -> Changed {
    find_role(call, &request.role).await?;
    change(call, &request.role, What::DropRole(true)).await
}

fn parse(grant: &v1::Grant) -> Option<Grant> {
    Grant::new(
        grant.level.parse().ok()?,
        grant.scope.parse().ok()?,
        grant.target.clone(),
    )
    .ok()
}

/// Returns the stored keys of a permission, unless it has none.
fn permitted_keys(call: &EtcdCall, key: &Bytes, range_end: &Bytes) -> Option<KeyRange> {
    let keys = selected(key, range_end).intersect(&all_keys())?;
    // etcd's keys are never empty, so `all_keys` begins at a zero byte. Include the empty key, so that the result is
    // the whole prefix of the stored keys, and can be granted as a prefix.
    if keys == all_keys() {
        return Some(call.prefix().stored_range(&KeyRange::all()));
    }
    Some(call.prefix().stored_range(&keys))
}

pub async fn role_grant_permission(
    call: &EtcdCall,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Changed {
    let permission = request
        .perm
        .ok_or_else(|| Status::invalid_argument("etcdserver: permission not given"))?;
    find_role(call, &request.name).await?;
    let keys = permitted_keys(call, &permission.key, &permission.range_end)
        .ok_or_else(errors::invalid_permission)?;
    let kind = Type::try_from(permission.perm_type).map_err(|_| errors::invalid_permission())?;
    let level = if kind == Type::Read {
        AccessLevel::Read
    } else {
        AccessLevel::Write
    };

    // Choose the scope that can express the permission. A prefix has its own one.
    let (scope, target) = match kind {
        Type::Write => (GrantScope::WriteOnlyRange, Grant::range_target(&keys)),
        _ if keys == KeyRange::prefix(keys.start.clone()) => (GrantScope::Keys, keys.start),
        _ => (GrantScope::Range, Grant::range_target(&keys)),
    };
    let grant = v1::Grant {
        level: level.name().into(),
        scope: scope.name().into(),
        target,
    };
    change(call, &request.name, What::Grant(grant)).await
}

pub async fn role_revoke_permission(
    call: &EtcdCall,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Changed {
    let keys = permitted_keys(call, &request.key, &request.range_end);
    let is_meant = |grant: &v1::Grant| {
        keys.is_some() && parse(grant).is_some_and(|grant| grant.keys() == keys)
    };
    let grants = find_role(call, &request.role).await?.grants;
    let Some(grant) = grants.into_iter().find(is_meant) else {
        return Err(errors::permission_not_granted());
    };
    change(call, &request.role, What::Revoke(grant)).await
}
