//! Conversions from the types of event fields to their exported forms.

use super::data::PaidShards;
use alloc::borrow::ToOwned;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::digest::hex;
use forge_event::{
    Addresses, AgentId, Capabilities, Checks, Credits, Digest, EffectId, EventIndex, JobId, KeyId, NodeId, PaidResults,
    PostReason, ProjectId, ProviderId, Purpose, Rate, Role, Run, Runs, Scope, Timestamp, TransferId, UserId, UserRole,
};

/// Converts a field of an event to its exported type.
pub(super) trait Export<T> {
    fn export(&self) -> T;
}

macro_rules! export {
    ($method:ident: $($source:ty => $target:ty),*) => {
        $(impl Export<$target> for $source {
            fn export(&self) -> $target {
                self.$method()
            }
        })*
    };
    (unchanged $($type:ty)*) => { export!(to_owned: $($type => $type),*); };
    (string $($type:ty)*) => { export!(to_string: $($type => String),*); };
}

export!(string AgentId JobId KeyId UserId NodeId ProjectId ProviderId TransferId EffectId Timestamp Credits);
export!(unchanged bool u8 u16 u32 u64 String Digest EventIndex Run Runs Rate Addresses Capabilities Checks);
export!(unchanged Scope UserRole Role Purpose PostReason);

impl Export<String> for [u8; 32] {
    fn export(&self) -> String {
        hex(self)
    }
}

impl Export<String> for [[u8; 32]; 2] {
    fn export(&self) -> String {
        hex(self.as_flattened())
    }
}

impl Export<PaidShards> for PaidResults {
    fn export(&self) -> PaidShards {
        PaidShards { agent: self.agent.to_string(), attempt: self.attempt, shards: self.shards.clone() }
    }
}

impl<T, S: Export<T>> Export<Option<T>> for Option<S> {
    fn export(&self) -> Option<T> {
        self.as_ref().map(S::export)
    }
}

impl<T, S: Export<T>> Export<Vec<T>> for Vec<S> {
    fn export(&self) -> Vec<T> {
        self.iter().map(S::export).collect()
    }
}
