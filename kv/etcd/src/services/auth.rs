//! The Auth service: users and roles.

use std::sync::Arc;

use bytes::Bytes;
use kv::auth::{Auth as Users, ROOT};
use kv::command::{AuthChange, AuthError, Caller, Operation};
use kv::server::Api;
use tonic::{Request, Response, Status};

use super::access;
use super::passwords;
use super::resources::Resources;
use crate::messages::convert::{listed, permission, permitted_range};
use crate::messages::error::{Error, status};
use crate::messages::header;
use crate::proto::authpb::{self, permission::Type};
use crate::proto::etcdserverpb::{self as pb, auth_server};

/// Manages users and roles, and logs users in.
#[derive(Clone)]
pub(crate) struct Auth(pub(crate) Api, pub(crate) Arc<Resources>);

type Answer<T> = Result<Response<T>, Status>;

impl Auth {
    /// Makes a change. The store checks whether the caller may.
    async fn change(&self, change: AuthChange) -> Result<Option<pb::ResponseHeader>, Status> {
        let done = self.0.data().operate(Operation::Auth(change)).await.map_err(|error| status(&error))?;
        Ok(Some(header::at(&self.0, done.revision)))
    }

    /// The users and roles, if the caller may see them: with the role `root`, or if `is_own` is true.
    async fn users(&self, is_own: impl Fn(&Users, &str) -> bool) -> Result<Arc<Users>, Status> {
        let users = self.0.access().auth().await.map_err(|error| status(&error))?;
        let caller = self.0.caller();
        let rights = users.rights(caller).map_err(Error::of_auth)?;
        match caller {
            Caller::User { name, .. } if is_own(&users, name) => {}
            _ => rights.root().map_err(Error::of_auth)?,
        }
        Ok(users)
    }

    /// The hash to store for a password, or for its hash. As in etcd, the password counts if a request has both.
    async fn new_hash(&self, password: String, hashed_password: &str) -> Result<String, Status> {
        if password.is_empty() && !hashed_password.is_empty() {
            return passwords::decode_hash(hashed_password);
        }
        passwords::hash(&self.1, password, self.0.access().auth_settings().bcrypt_cost()).await
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(header::now(&self.0))
    }
}

#[tonic::async_trait]
impl auth_server::Auth for Auth {
    async fn auth_enable(&self, _: Request<pb::AuthEnableRequest>) -> Answer<pb::AuthEnableResponse> {
        let secret = Bytes::copy_from_slice(&self.1.random::<32>()?);
        let header = self.change(AuthChange::Enable { secret }).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(&self, _: Request<pb::AuthDisableRequest>) -> Answer<pb::AuthDisableResponse> {
        let header = self.change(AuthChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(&self, _: Request<pb::AuthStatusRequest>) -> Answer<pb::AuthStatusResponse> {
        let users = self.0.access().auth().await.map_err(|error| status(&error))?;
        let (enabled, auth_revision) = (users.is_enabled(), users.reported_revision());
        Ok(Response::new(pb::AuthStatusResponse { header: self.header(), enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Answer<pb::AuthenticateResponse> {
        let login = request.into_inner();
        let pb::AuthenticateRequest { name, password } = login.clone();
        let _permit = self.0.quotas().login_permit().await;
        let users = self.0.access().auth().await.map_err(|error| status(&error))?;
        if !users.is_enabled() {
            return Err(Error::of_auth(AuthError::NotEnabled).into());
        }
        let hash = users.users().get(&name).and_then(|user| user.password()).map(str::to_owned);
        let is_right =
            passwords::verify(&self.1, password, hash, self.0.access().auth_settings().bcrypt_cost()).await?;
        let is_right = Box::pin(crate::follow::accepts_login(&self.0, login, is_right)).await?;
        let caller = users.caller(&name).filter(|_| is_right);
        let caller = caller.ok_or(Error::of_auth(AuthError::WrongPassword))?;
        let token = self.0.access().token(caller).await.map_err(|error| status(&error))?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.header(), token: access::text(&token) }))
    }

    async fn user_add(&self, request: Request<pb::AuthUserAddRequest>) -> Answer<pb::AuthUserAddResponse> {
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.into_inner();
        let has_password = !options.is_some_and(|options| options.no_password);
        let password =
            if has_password { Some(self.new_hash(password, &hashed_password).await?) } else { None };
        let header = self.change(AuthChange::AddUser { name, password }).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(&self, request: Request<pb::AuthUserGetRequest>) -> Answer<pb::AuthUserGetResponse> {
        let name = request.into_inner().name;
        let users = self.users(|_, own| own == name).await?;
        let user = users.users().get(&name).ok_or(Error::of_auth(AuthError::UserNotFound))?;
        let roles = user.roles().iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header: self.header(), roles }))
    }

    async fn user_list(&self, _: Request<pb::AuthUserListRequest>) -> Answer<pb::AuthUserListResponse> {
        let users = self.users(|_, _| false).await?.users().keys().cloned().collect();
        Ok(Response::new(pb::AuthUserListResponse { header: self.header(), users }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Answer<pb::AuthUserChangePasswordResponse> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        // As in etcd, a change that gives neither leaves a hash that no password matches.
        let is_given = !password.is_empty() || !hashed_password.is_empty();
        let password =
            if is_given { self.new_hash(password, &hashed_password).await? } else { String::new() };
        let header = self.change(AuthChange::ChangePassword { name, password }).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn role_get(&self, request: Request<pb::AuthRoleGetRequest>) -> Answer<pb::AuthRoleGetResponse> {
        let role = request.into_inner().role;
        let has_role = |users: &Users, own: &str| {
            users.users().get(own).is_some_and(|user| user.roles().contains(&role))
        };
        let users = self.users(has_role).await?;
        let found = users.roles().get(&role).ok_or(Error::of_auth(AuthError::RoleNotFound))?;
        let perm = if role == ROOT {
            vec![authpb::Permission {
                perm_type: Type::Readwrite.into(),
                key: Bytes::new(),
                range_end: Bytes::from_static(b"\0"),
            }]
        } else {
            found.permissions().iter().map(listed).collect()
        };
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.header(), perm }))
    }

    async fn role_list(&self, _: Request<pb::AuthRoleListRequest>) -> Answer<pb::AuthRoleListResponse> {
        let roles = self.users(|_, _| false).await?.roles().keys().cloned().collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: self.header(), roles }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Answer<pb::AuthRoleGrantPermissionResponse> {
        let pb::AuthRoleGrantPermissionRequest { name, perm } = request.into_inner();
        let change = AuthChange::GrantPermission { role: name, permission: permission(perm)? };
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header: self.change(change).await? }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Answer<pb::AuthRoleRevokePermissionResponse> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.into_inner();
        let change = AuthChange::RevokePermission { role, range: permitted_range(key, range_end)? };
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header: self.change(change).await? }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Answer<pb::AuthUserDeleteResponse> {
        let pb::AuthUserDeleteRequest { name } = request.into_inner();
        Ok(Response::new(pb::AuthUserDeleteResponse {
            header: self.change(AuthChange::DeleteUser { name }).await?,
        }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Answer<pb::AuthUserGrantRoleResponse> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.into_inner();
        Ok(Response::new(pb::AuthUserGrantRoleResponse {
            header: self.change(AuthChange::GrantRole { user, role }).await?,
        }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Answer<pb::AuthUserRevokeRoleResponse> {
        let pb::AuthUserRevokeRoleRequest { name, role } = request.into_inner();
        Ok(Response::new(pb::AuthUserRevokeRoleResponse {
            header: self.change(AuthChange::RevokeRole { user: name, role }).await?,
        }))
    }

    async fn role_add(&self, request: Request<pb::AuthRoleAddRequest>) -> Answer<pb::AuthRoleAddResponse> {
        let pb::AuthRoleAddRequest { name } = request.into_inner();
        Ok(Response::new(pb::AuthRoleAddResponse {
            header: self.change(AuthChange::AddRole { name }).await?,
        }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Answer<pb::AuthRoleDeleteResponse> {
        let pb::AuthRoleDeleteRequest { role } = request.into_inner();
        Ok(Response::new(pb::AuthRoleDeleteResponse {
            header: self.change(AuthChange::DeleteRole { name: role }).await?,
        }))
    }
}
