//! Textbook EASY backfilling (Lifka, 1995) for tasks that each run on one machine. It shares no code with the hub.

use super::Task;

/// A task on a machine. Times are in seconds.
#[derive(Clone, Copy)]
pub struct Occupant {
    pub machine: usize,
    pub cpus: u32,
    /// When the task's time limit ends.
    pub ends_by: u64,
}

/// When and where the first task in line can start, and how many CPUs it leaves over there.
pub struct Reservation {
    pub machine: usize,
    pub start: u64,
    extra_cpus: u32,
}

/// Returns the earliest start of a task of `cpus`, if every task runs until its limit.
pub fn reserve(machines: &[u32], occupants: &[Occupant], cpus: u32) -> Reservation {
    let options = occupants.iter().filter_map(|&Occupant { machine, ends_by: start, .. }| {
        let remaining = occupants.iter().filter(|other| other.machine == machine && other.ends_by > start);
        let free_cpus = machines[machine] - remaining.map(|other| other.cpus).sum::<u32>();
        Some(Reservation { machine, start, extra_cpus: free_cpus.checked_sub(cpus)? })
    });
    options.min_by_key(|option| option.start).expect("a busy machine is large enough")
}

/// Returns when each task starts, given when it arrives. The arrivals must be in order.
pub fn start_times(machines: &[u32], arrivals: &[(u64, Task)]) -> Vec<u64> {
    let mut starts = vec![0; arrivals.len()];
    let mut arrived_count = 0;
    let mut queue: Vec<usize> = Vec::new();
    // Each running task, with the time at which it really ends.
    let mut running: Vec<(u64, Occupant)> = Vec::new();
    loop {
        let next_arrival = arrivals.get(arrived_count).map(|(at, _)| *at);
        let Some(now) = running.iter().map(|(ends, _)| *ends).chain(next_arrival).min() else { return starts };
        running.retain(|(ends, _)| *ends > now);
        while arrivals.get(arrived_count).is_some_and(|(at, _)| *at <= now) {
            queue.push(arrived_count);
            arrived_count += 1;
        }

        let mut free_cpus = machines.to_vec();
        running.iter().for_each(|(_, occupant)| free_cpus[occupant.machine] -= occupant.cpus);
        let mut reservation: Option<Reservation> = None;
        queue.retain(|&number| {
            let (_, Task { cpus, limit_s, run_s }) = arrivals[number];
            let ends_by = now + limit_s;
            let delays_first = |machine| {
                reservation
                    .as_ref()
                    .is_some_and(|it| it.machine == machine && ends_by > it.start && cpus > it.extra_cpus)
            };
            let Some(machine) = (0..machines.len()).find(|it| free_cpus[*it] >= cpus && !delays_first(*it)) else {
                let occupants = || Vec::from_iter(running.iter().map(|(_, occupant)| *occupant));
                reservation.get_or_insert_with(|| reserve(machines, &occupants(), cpus));
                return true;
            };
            if let Some(reservation) = reservation.as_mut().filter(|it| it.machine == machine && ends_by > it.start) {
                reservation.extra_cpus -= cpus;
            }
            free_cpus[machine] -= cpus;
            running.push((now + run_s, Occupant { machine, cpus, ends_by }));
            starts[number] = now;
            false
        });
    }
}
