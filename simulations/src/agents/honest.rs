//! A well-behaved agent.

use super::Behaviour;

pub struct Honest;

impl Behaviour for Honest {}
