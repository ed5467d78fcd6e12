//! The commands for pools. A pool `s` has the machines `s1`, `s2` and so on, which are also the names of their tokens.

use super::{Command, Runner};
use forge_event::{CommandConsent, Digest, DurationMs, PoolPolled, PoolSpec};
use forge_projections::genesis::ADMIN;

impl Runner {
    pub(super) fn run_pool(&mut self, name: &str, command: &Command<'_>) {
        let mut projects = Vec::from_iter(command.list("commands").iter().map(|name| self.projects[name].to_string()));
        if command.number("in_place", 0) == 1 {
            projects.push(CommandConsent::owner_entry(ADMIN));
        }
        let spec = PoolSpec {
            runner: command.text("runner").unwrap_or("ada".into()),
            machines_max: command.number("max", 10) as u32,
            cpus: Some(command.number("cpus", 1) as u32),
            host_count: command.number("hosts", 0) as u32,
            gpu: command.text("gpu"),
            commands: CommandConsent { projects, ..CommandConsent::default() },
            idle_timeout: DurationMs(60_000),
            ..PoolSpec::default()
        };
        let provider = self.provider(command);
        let listed = self.pools.remove(name).map_or(Some(Vec::new()), |earlier| earlier.listed);
        self.pools
            .insert(name.into(), PoolPolled { provider, name: name.into(), spec, listed, ..PoolPolled::default() });
        self.poll(name, command);
    }

    pub(super) fn poll(&mut self, name: &str, command: &Command<'_>) {
        let machines = |option| Vec::from_iter(command.list(option).iter().map(|machine| self.tokens[machine]));
        let gone = machines("gone");
        let mut poll =
            PoolPolled { failed: machines("failed"), failure: command.text("error"), ..self.pools[name].clone() };
        poll.listed.get_or_insert_default().retain(|machine| !gone.contains(machine));
        match self.hub.leader.world.pool_poll(&poll, self.hub.clocks().elapsed) {
            None => self.transcript.push(format!("{name} has nothing to record")),
            Some(count) => {
                let index = self.hub.leader.world.head.events;
                poll.token_digests = (0..count).map(|at| Digest::of(format!("{index} {at}").as_bytes())).collect();
                self.commit(vec![self.hub.api_fact(poll.clone())]);
            }
        }

        let world = &self.hub.leader.world;
        let cancelled = world.machines_to_cancel(&poll);
        self.transcript.extend(cancelled.iter().map(|machine| format!("{name} cancels machine {machine}")));
        let listed = poll.listed.get_or_insert_default();
        listed.retain(|machine| !cancelled.contains(machine));
        for (machine, _) in
            poll.token_digests.drain(..).filter_map(|token| world.agents.enrolments().with_token(&token))
        {
            let count = self.tokens.keys().filter(|token| token.starts_with(name)).count();
            self.tokens.insert(format!("{name}{}", count + 1), machine);
            listed.push(machine);
        }
        self.pools.insert(name.into(), poll);
    }
}
