//! The table of permissions. Whatever it does not list is denied.
//!
//! Every REST operation names one permission, and so does every fact that a request can cause. The node that takes a
//! request, the state machine, the dashboard and the manual all consult this table.

use crate::{Scope, UserRole};

/// A class of API keys to which a permission is granted. A permission can have several grantees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Grantee {
    /// Any key that is not an invitation.
    AnyKey,
    /// A key with this scope.
    Key(Scope),
    /// A key with this scope, but only for the things that belong to the key's user.
    Owner(Scope),
    /// A key with this scope, if its user is an administrator or it also has `cluster:admin`.
    Admin(Scope),
    /// A provider key, but only for the things that belong to its provider.
    Provider,
    /// An invitation that has not been accepted.
    Invitation,
}

macro_rules! permissions {
    ($($permission:ident $name:tt $action:literal: $($grantee:expr),+;)*) => {
        crate::named! {
            /// Something that a request may do.
            pub enum Permission {
                $($permission = $name,)*
            }
        }

        impl Permission {
            /// Returns what the permission allows, as a phrase that can follow "may" in a message, such as "submit a
            /// job".
            pub fn action(self) -> &'static str {
                match self {
                    $(Permission::$permission => $action,)*
                }
            }

            /// Returns who has the permission.
            pub fn grantees(self) -> &'static [Grantee] {
                use {Grantee::*, Scope::*};
                match self {
                    $(Permission::$permission => &[$($grantee),+],)*
                }
            }
        }
    };
}

permissions! {
    AcceptInvitation "accept-invitation" "accept an invitation": Invitation;
    ReadProject "read-project" "see the project's settings": AnyKey;
    ListUsers "list-users" "list the project's users": Key(JobsRead), Key(ClusterAdmin);
    ReadJobs "read-jobs" "see jobs and their results": Key(JobsRead);
    ReadOutputs "read-outputs" "read the logs, files, values and variables of tasks": Key(JobsRead);
    ReadEvents "read-events" "read events": Key(JobsRead), Key(AuditRead), Provider;
    PlanJobs "plan-jobs" "plan a job": Key(JobsRead), Key(JobsWrite);
    SubmitJobs "submit-jobs" "submit a job": Key(JobsWrite);
    ChangeJobs "change-jobs" "change, cancel or delete a job": Owner(JobsWrite), Admin(JobsWrite);
    // Not even an administrator may do this, because the owner's client unpickles the results.
    AddTasks "add-tasks" "add tasks to a job, or keep it open": Owner(JobsWrite);
    UseBlobs "use-blobs" "upload and download blobs": Key(Blobs);
    DeleteBlobs "delete-blobs" "delete an upload": Owner(Blobs), Admin(Blobs);
    ReadLedger "read-ledger" "see balances": Key(LedgerRead);
    ReadStatements "read-statements" "read statements": Key(LedgerRead), Provider;
    ListAgents "list-agents" "see machines": Key(JobsRead), Key(AgentsAdmin), Key(ClusterAdmin), Key(AuditRead), Provider;
    ManageKeys "manage-keys" "manage keys and invitations": Owner(JobsWrite), Admin(JobsWrite), Key(ClusterAdmin);

    ManageUsers "manage-users" "add, change or remove users": Admin(JobsWrite), Key(ClusterAdmin);
    SetPolicy "set-policy" "set the project's retention or providers, or clear an outvoted agent": Admin(JobsWrite), Key(ClusterAdmin);

    InspectAgents "inspect-agents" "see providers, tokens and the details of agents": Key(AgentsAdmin), Key(ClusterAdmin), Key(AuditRead), Provider;
    ManageAgents "manage-agents" "manage tokens, run pools, drain or retire agents, or request payouts": Key(AgentsAdmin), Provider;
    ControlTrust "control-trust" "add providers or anchors, or change an agent's trust level": Key(AgentsAdmin);
    ReadVerification "read-verification" "see how results are verified": Key(AgentsAdmin), Key(ClusterAdmin), Key(AuditRead);
    ReadLog "read-log" "read the log of all projects": Key(AuditRead);
    ObserveCluster "observe-cluster" "see the state of the whole cluster": Key(ClusterAdmin), Key(AuditRead);
    OperateCluster "operate-cluster" "manage nodes, projects, credits or backups": Key(ClusterAdmin);
}

impl Permission {
    /// Returns the permission with this name, if there is one.
    pub fn named(name: &str) -> Option<Permission> {
        Permission::ALL.into_iter().find(|permission| permission.name() == name)
    }

    /// Returns whether this permission extends to every project when an auditor's key (one with the scope `audit:read`)
    /// has it. Such permissions change nothing, and show no files, logs or variables.
    pub fn is_for_auditors(self) -> bool {
        use Permission::*;
        matches!(
            self,
            ReadProject
                | ListUsers
                | ReadJobs
                | ReadEvents
                | ReadLedger
                | ReadStatements
                | ListAgents
                | InspectAgents
                | ReadVerification
                | ReadLog
                | ObserveCluster
        )
    }

    /// Returns the scopes that can grant this permission. A user's key needs one of them, and may also need a role or
    /// ownership.
    pub fn scopes(self) -> impl Iterator<Item = Scope> {
        Scope::ALL.into_iter().filter(move |scope| {
            let ways = [Grantee::Key(*scope), Grantee::Owner(*scope), Grantee::Admin(*scope)];
            ways.iter().any(|way| self.grantees().contains(way))
        })
    }
}

/// Which of the things that a key can see it may use a permission on: none, only its own, or all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reach {
    Nothing,
    /// What belongs to the key's user or provider.
    Own,
    Everything,
}

/// The properties of an API key that determine its permissions.
///
/// # Examples
/// ```
/// use forge_event::{Credential, Permission, Reach, Scope, UserRole};
///
/// let member = Credential::User(UserRole::Member, &Scope::OF_PROJECT);
/// assert_eq!(member.reach(Permission::ChangeJobs), Reach::Own);
/// assert!(!member.may(Permission::SetPolicy));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Credential<'k> {
    User(UserRole, &'k [Scope]),
    Provider,
    Invitation,
}

impl Credential<'_> {
    /// Returns whether the key has a permission for everything, only for what it owns, or not at all.
    pub fn reach(self, permission: Permission) -> Reach {
        permission.grantees().iter().map(|grantee| self.reach_as(*grantee)).max().unwrap_or(Reach::Nothing)
    }

    /// Returns whether the key has a permission, at least for what is its own.
    pub fn may(self, permission: Permission) -> bool {
        self.reach(permission) > Reach::Nothing
    }

    /// Returns whether this is a user's key with the given scope.
    pub fn has(self, scope: Scope) -> bool {
        matches!(self, Credential::User(_, scopes) if scopes.contains(&scope))
    }

    /// Returns how far a permission that is given to `grantee` extends for this key.
    fn reach_as(self, grantee: Grantee) -> Reach {
        let is_admin = matches!(self, Credential::User(UserRole::Admin, _)) || self.has(Scope::ClusterAdmin);
        match grantee {
            Grantee::AnyKey if self != Credential::Invitation => Reach::Everything,
            Grantee::Key(scope) if self.has(scope) => Reach::Everything,
            Grantee::Admin(scope) if self.has(scope) && is_admin => Reach::Everything,
            Grantee::Owner(scope) if self.has(scope) => Reach::Own,
            Grantee::Provider if self == Credential::Provider => Reach::Own,
            Grantee::Invitation if self == Credential::Invitation => Reach::Own,
            _ => Reach::Nothing,
        }
    }
}
