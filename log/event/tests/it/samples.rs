//! A sample of every event type, shared by the golden and property tests.

use forge_event::{
    AbandonReason, Abandonment, Addresses, AgentCleared, AgentDrained, AgentEnrolled, AgentExcluded, AgentForgotten,
    AgentId, AgentJoined, AgentKeyReplaced, AgentLink, AgentLost, AgentProvenWrong, AgentQuarantined, AgentReadmitted,
    AgentRejected, AgentReleased, AgentRemoved, AgentStopping, AgentUndrained, AgentsObserved, AttemptLogged,
    AttemptSalvaged, AttemptSaving, AttemptStatus, AttemptsObserved, BlobDeleted, BlobRecorded, BlobsClaimed,
    Capabilities, Category, ChangedTasks, CheckpointReceived, Checks, Class, ClockRead, ClusterRecovered,
    ClusterUpgraded, CommandConsent, CreditAccrued, CreditForfeited, CreditIssued, CreditPosted, CreditRefunded,
    CreditReleased, CreditReserved, CreditReturned, CreditRevoked, CreditShared, CreditVoided, Credits, Dependency,
    Diagnostic, Digest, DurationMs, EffectFailed, EffectFailure, EffectId, EffectStarted, EnrolmentCreated,
    EnrolmentForgotten, EnrolmentRevoked, Event, EventBatch, EventIndex, Fact, Failure, FailureCode, Head,
    InvitationAccepted, JobAdmitted, JobCancelRequested, JobCancelled, JobChange, JobChanged, JobDeleted, JobFailed,
    JobGroup, JobId, JobInputsListed, JobLimit, JobReduced, JobRetired, JobSubmitted, JobSucceeded, KeyCreated, KeyId,
    KeyRevoked, LeaderResumed, LeaderStarted, LeaseExpired, LeaseId, LeaseRevoked, LeasesPaused, LeasesRenewed,
    LeasesResumed, Limits, LogPruned, LostReason, MachineEnd, MachineEnded, MachineRequested, MoveRequested,
    NodeAdmitted, NodeId, NodeInvited, NodeLost, NodeMoved, NodeRemoved, Observation, PaidResults, PayoutConfirmed,
    PayoutRequested, PayoutReturned, Phase, PoolDeferred, PoolForgotten, PoolLost, PoolPolled, PoolSpec, PostReason,
    PricesChanged, ProjectChanged, ProjectConsentSet, ProjectCreated, ProjectDeleted, ProjectId, ProjectRetentionSet,
    ProviderCreated, ProviderId, ProviderSuspended, Purpose, Quota, QuotaSet, Rate, RequestOrigin, RequeueReason,
    Requirements, ResultAccepted, ResultReceived, ResultRejected, ResultRejection, ResultRun, ResultsDoubted,
    ResultsSigned, RetentionChanged, Reuse, ReusedRange, ReviewSettled, RevokeReason, Role, RowOrigin, RulesFaulted,
    RulesVersion, Run, Runs, Scope, SearchesLimited, SegmentArchived, ShardAbandoned, ShardAssigned,
    ShardReportedFailed, ShardRequeued, ShardResumed, ShardSkipped, ShardVerified, SpotCheckAbandoned, SpotCheckChosen,
    StagePlanned, StagesCompared, StateRooted, Step, StorageChanged, StorageFault, TaskChange, TaskCheckpoint,
    TaskSettled, TasksAdded, TasksCancelRequested, TasksCancelled, TasksResumed, TasksReused, Timestamp, TransferId,
    TrustLevel, TrustLevelRequested, TrustReason, UpgradeStarted, UserChanged, UserId, UserRemoved, UserRole,
    VerificationChanged, VerificationSetting, Verify,
};

fn digest(n: u8) -> Digest {
    Digest([n; 32])
}

fn runs() -> Runs {
    Runs(vec![Run { first: 0, last: 3 }, Run { first: 300, last: 70_000 }])
}

fn rate() -> Rate {
    Rate { num: 2_500, den: 3 }
}

fn addresses() -> Addresses {
    Addresses { rest: "127.0.0.1:7400".into(), agents: "127.0.0.1:7401".into(), peers: "127.0.0.1:7402".into() }
}

fn submitted() -> JobSubmitted {
    JobSubmitted {
        project: ProjectId(3),
        kind: "null".into(),
        adapter_version: 1,
        name: Some("call".into()),
        group: Some(JobGroup { owner: UserId(4), name: "nightly".into() }),
        labels: vec![("team".into(), "ocean".into())],
        spec: br#"{"shards":4,"sleep_us":0,"payload_bytes":0}"#.to_vec(),
        shard_cells: None,
        requirements: Requirements {
            cpu_class: Some("avx2".into()),
            gpu: None,
            cpus: 2,
            memory_bytes: 1 << 30,
            disk_bytes: 1 << 32,
            regions: vec!["eu".into()],
            software: vec!["ffmpeg-5.1".into()],
        },
        limits: Limits(vec![
            (JobLimit::MaxCredits, 25_000_000),
            (JobLimit::Deadline, 300_000),
            (JobLimit::AgentRetries, 5),
        ]),
        priority: 5,
        allow_wait: true,
        after: vec![Dependency {
            job: JobId(1800),
            folder: Some("fits".into()),
            accepts_failure: false,
            is_met: true,
            resumes: true,
            reuse: Some(Reuse::Unchanged),
        }],
        verify: Some(Verify::Standard),
        inputs: vec![digest(9)],
        input_paths: vec!["reads/a.fq".into()],
        input_jobs: vec![forge_event::JobId(3)],
        is_borrowed: false,
        recheck: None,
        is_open: false,
    }
}

fn received() -> ResultReceived {
    let run = |count, inline: Option<Vec<u8>>| {
        let place = if count == 1 { Some(forge_event::Place::Packed { pack: digest(8), offset: 300 }) } else { None };
        ResultRun { count, digest: digest(7), bytes: 2, inline, place, question: place.map(|_| digest(9)) }
    };
    ResultReceived {
        job: JobId(1842),
        agent: AgentId(37),
        epoch: 4,
        attempt: 2,
        shards: Runs::span(17, 24),
        position: 300,
        results: vec![run(7, Some(vec![1, 2])), run(1, None)],
        checks: Checks { bits: 5 },
    }
}

fn paid() -> Vec<PaidResults> {
    vec![PaidResults { agent: AgentId(37), attempt: 2, shards: runs() }]
}

/// One event of each type, in encoding order.
pub fn events() -> Vec<Event> {
    let job = JobId(1842);
    let agent = AgentId(37);
    let node = NodeId(2);
    let share = |num| Rate { num, den: 100 };
    let mut events: Vec<Event> = vec![
        LeaderStarted { node, term: 7, release: "0.1.0".into() }.into(),
        UpgradeStarted { format: 2, release: "0.2.0".into(), incompatible_kinds: vec!["blas".into()] }.into(),
        ClusterUpgraded { previous_format: 1, format: 2 }.into(),
        NodeInvited { token_digest: digest(1), expires_at: Timestamp(1_795_428_900_000) }.into(),
        NodeAdmitted { node, invite: Some(EventIndex(12)), addresses: addresses(), public_key: [3; 32] }.into(),
        NodeMoved { node, addresses: addresses() }.into(),
        NodeRemoved { node }.into(),
        NodeLost { node, term: 7 }.into(),
        ClusterRecovered { node, wall: Timestamp(9), incarnation: EventIndex(1_000_043) }.into(),
        SegmentArchived { node, first: EventIndex(1), last: EventIndex(65_540), digest: digest(5) }.into(),
        RulesFaulted { node: NodeId(2), message: "overflow".into(), jobs: vec![JobId(1800)], steps: vec![Step::Moves] }
            .into(),
        LogPruned { first: EventIndex(1), last: EventIndex(65_540), at: Timestamp(1_000), head: digest(6) }.into(),
        ProjectCreated { name: "ocean".into(), quota: Some(Credits(1)), weight: 3 }.into(),
        ProjectChanged { project: ProjectId(3), name: Some("sea".into()), weight: Some(300), is_unlimited: Some(true) }
            .into(),
        KeyCreated {
            label: "ci".into(),
            user: Some(UserId(5)),
            role: UserRole::Admin,
            is_invitation: true,
            scopes: Scope::ALL.into(),
            project: Some(ProjectId(3)),
            provider: None,
            expires_at: None,
            digest: digest(6),
        }
        .into(),
        KeyRevoked { key: KeyId(9) }.into(),
        UserChanged { user: UserId(9), name: Some("ben".into()), role: Some(UserRole::Admin) }.into(),
        UserRemoved { user: UserId(9) }.into(),
        InvitationAccepted { key: KeyId(9), digest: Digest([9; 32]) }.into(),
        ProviderCreated { name: "uni-b".into() }.into(),
        PricesChanged {
            version: 2,
            prices: vec![("monte_carlo".into(), rate()), ("null".into(), rate())],
            payout: share(80),
            fee: share(15),
            verification: share(5),
            gpu_weight: 8,
        }
        .into(),
        EnrolmentCreated {
            provider: ProviderId(12),
            anchor: false,
            name: Some("slurm".into()),
            expires_at: Some(Timestamp(1_795_428_900_000)),
            uses_max: Some(500),
            token_digest: digest(1),
        }
        .into(),
        EnrolmentRevoked { enrolment: EventIndex(30) }.into(),
        EnrolmentForgotten { enrolment: EventIndex(30) }.into(),
        AgentEnrolled { provider: ProviderId(12), anchor: false, public_key: [2; 32], enrolment: EventIndex(30) }
            .into(),
        AgentJoined {
            process: Some(forge_event::ProcessId(0x1234_5678)),
            crashed: vec![LeaseId { job, shard: 17, attempt: 1 }],
            agent,
            node,
            epoch: 4,
            cpus: 8,
            capabilities: Capabilities {
                host: "node17".into(),
                cpu_class: "avx2".into(),
                gpu: Some("h100".into()),
                memory_bytes: 16 << 30,
                disk_bytes: 1 << 36,
                kinds: vec!["ffmpeg".into()],
                region: "eu".into(),
                software: vec!["ffmpeg-5.1".into()],
                commands: CommandConsent {
                    projects: vec!["ocean".into()],
                    network: true,
                    unconfined: false,
                    secrets: vec![("ocean".into(), "TOKEN".into())],
                    volumes: vec![("ocean".into(), "grids".into())],
                },
                time_left: None,
                is_ephemeral: true,
                release: "0.1.0".into(),
                features: Some(["command/9", "command.network"].into_iter().collect()),
            },
            held: Vec::new(),
        }
        .into(),
        AgentStopping { agent, epoch: 4 }.into(),
        AgentRejected { agent, release: "0.9.0".into(), reason: "too new".into() }.into(),
        AgentDrained { agent, reason: Some("new disk".into()) }.into(),
        AgentUndrained { agent }.into(),
        AgentLost { agent, epoch: 4, reason: LostReason::Protocol }.into(),
        AgentForgotten { agent }.into(),
        AgentsObserved {
            node,
            agents: vec![Observation {
                agent,
                link: AgentLink {
                    latency_us: 81_000,
                    quorum_us: 120_000,
                    download_bytes_per_s: 1_250_000,
                    is_tunnelled: true,
                },
                load_permille: 250,
            }],
        }
        .into(),
        submitted().into(),
        JobCancelRequested { job, reason: Some("no longer needed".into()) }.into(),
        StagePlanned {
            job,
            stage: 0,
            try_number: 1,
            shards: Run { first: 0, last: 99_999_999 },
            last: true,
            plan_body: vec![1, 0, 0, 0],
        }
        .into(),
        EffectStarted { effect: EffectId::Plan { job, stage: 0 }, try_number: 1, node }.into(),
        EffectFailed {
            effect: EffectId::Reduce { job },
            try_number: 2,
            failure: EffectFailure::Reported(Diagnostic {
                code: FailureCode::NotPositiveDefinite,
                text: "pivot 3 is -1".into(),
            }),
        }
        .into(),
        received().into(),
        ResultsSigned { agent, upto: 307, head: [9; 32], signature: [[1; 32], [2; 32]] }.into(),
        ShardReportedFailed {
            job,
            agent,
            epoch: 4,
            attempt: 2,
            shards: runs(),
            code: FailureCode::OutOfMemory,
            never_started: true,
        }
        .into(),
        JobReduced { job, try_number: 1, digest: digest(7), bytes: 2, document: Some(b"{}".to_vec()), summary: None }
            .into(),
        CreditIssued { project: ProjectId(3), amount: Credits(1_000_000_000), reference: "invoice 7".into() }.into(),
        CreditRevoked { project: ProjectId(3), amount: Credits(900_000_000), reference: "typo".into() }.into(),
        JobAdmitted { job, reserved: Credits(12_500_000) }.into(),
        JobSucceeded { job, digest: digest(7), bytes: 2, structural: 100, evidence: digest(8) }.into(),
        JobFailed { job, failure: Failure::Tasks { failed: 2, unfinished: 1, total: 9 }.into() }.into(),
        JobCancelled { job, reason: None }.into(),
        JobRetired { job }.into(),
        RetentionChanged { retire_after: Some(DurationMs(60_000)), period: Some(None) }.into(),
        ShardAssigned {
            job,
            agent,
            epoch: 4,
            shards: runs(),
            attempt: 1,
            role: Role::Work,
            deadline: Timestamp(1_795_428_963_221),
            batch_size: 1,
        }
        .into(),
        ShardRequeued { job, shards: runs(), reason: RequeueReason::Voided, attempt: 2 }.into(),
        ShardAbandoned {
            job,
            agent,
            shards: runs(),
            cause: Abandonment::Lost { attempt: 5, reason: RequeueReason::Expired },
        }
        .into(),
        AgentExcluded { job, agent, until: Timestamp(1_795_428_963_221), task: 7, attempt: 2 }.into(),
        AgentReadmitted { job, agent }.into(),
        LeasesRenewed { agent, epoch: 1, grants: vec![EventIndex(1850), EventIndex(1900)] }.into(),
        TasksAdded {
            job,
            first: 4,
            spec_patch: b"{}".into(),
            inputs: vec![Digest::of(b"table")],
            count: 3,
            plan_body: vec![7],
        }
        .into(),
        SearchesLimited { limit: 2 }.into(),
        LeaderResumed { node }.into(),
        ClockRead { node }.into(),
        LeasesPaused { missing: 3 }.into(),
        LeasesResumed { missing: 1 }.into(),
        StorageChanged { fault: Some(StorageFault::DiskFull) }.into(),
        BlobsClaimed { project: ProjectId(7), digests: vec![Digest([7; 32])] }.into(),
        TasksCancelRequested { job, tasks: Runs::span(2, 4) }.into(),
        TasksReused {
            job,
            ranges: vec![ReusedRange {
                tasks: Run { first: 2, last: 5 },
                origin: RowOrigin { job: JobId(1800), task: 1, described_by: job },
            }],
            changes: vec![ChangedTasks {
                change: TaskChange::Input,
                path: Some("a.fq".into()),
                count: 1,
                tasks: Runs::one(3),
            }],
        }
        .into(),
        TasksCancelled { job, tasks: Runs::one(3) }.into(),
        AttemptsObserved {
            agent,
            epoch: 1,
            attempts: vec![AttemptStatus {
                transferred_bytes: 4096,
                lease: LeaseId { job, shard: 17, attempt: 1 },
                phase: Phase::Running,
                ran: DurationMs(1500),
                batch_size: Some(2),
            }],
        }
        .into(),
        AttemptSalvaged { job, agent, shard: 17, attempt: 1, result: vec![1, 2] }.into(),
        AttemptSaving { job, agent, shard: 17, attempt: 1 }.into(),
        TasksResumed {
            job,
            checkpoints: vec![TaskCheckpoint { task: 3, digest: digest(7), source: job, saved_at: Timestamp(9) }],
            undelivered_count: 1,
        }
        .into(),
        LeaseExpired { job, agent, shards: runs(), attempt: 2 }.into(),
        LeaseRevoked { job, agent, shards: runs(), attempt: 2, reason: RevokeReason::Raced }.into(),
        MoveRequested { job, agent, shard: 17, attempt: 1, target: AgentId(38) }.into(),
        TaskSettled {
            job,
            task: 3,
            agreeing: vec![AgentId(38), AgentId(39)],
            is_confirmed: true,
            outvoted: vec![agent],
        }
        .into(),
        AgentCleared { project: ProjectId(3), agent }.into(),
        ResultAccepted { job, agent, attempt: 2, shards: runs(), class: Class::Structural }.into(),
        ResultRejected { job, agent, attempt: 2, shards: runs(), code: ResultRejection::Closed }.into(),
        CreditReserved { job, project: ProjectId(3), amount: Credits(12_500_000) }.into(),
        CreditAccrued {
            job,
            provider: ProviderId(12),
            purpose: Purpose::Result,
            results: paid(),
            count: 69_705,
            rate: rate(),
            prices: 2,
        }
        .into(),
        CreditVoided { job, project: ProjectId(3), of: TransferId(900), results: paid() }.into(),
        CreditReleased { job, project: ProjectId(3), of: TransferId(890), amount: Credits(0) }.into(),
        StateRooted { upto: EventIndex(65_536), roots: (1..=7).map(digest).collect() }.into(),
        BlobRecorded {
            project: ProjectId(3),
            digest: digest(5),
            bytes: 1 << 30,
            job: Some(job),
            uploader: Some((agent, LeaseId { job, shard: 7, attempt: 2 })),
            name: Some("eofs.npy".into()),
            media_type: None,
            is_reused: true,
            is_implicit: true,
            is_private: false,
            is_pack: false,
        }
        .into(),
        BlobDeleted { project: ProjectId(3), digest: digest(5) }.into(),
        JobDeleted { project: ProjectId(3), job, ended_at: Timestamp(1_795_428_843_221) }.into(),
        ProjectConsentSet { project: ProjectId(3), provider: ProviderId(12), is_allowed: true }.into(),
        JobInputsListed { job, digests: vec![digest(5), digest(6)], is_complete: false }.into(),
        ProjectRetentionSet { project: ProjectId(3), period: Some(DurationMs(86_400_000)) }.into(),
        ProjectDeleted { project: ProjectId(3), balance: Credits(2_500_000) }.into(),
        CheckpointReceived {
            job,
            agent,
            epoch: 4,
            attempt: 2,
            shard: 17,
            cells: 1_250_000,
            digest: digest(6),
            inline: vec![1, 2, 3],
            checks: Checks { bits: 0 },
            question: Some(digest(9)),
            signature: [[7; 32], [8; 32]],
        }
        .into(),
        ShardResumed { job, shard: 17, agent, attempt: 2, from: 1_250_000 }.into(),
        AttemptLogged {
            job,
            agent,
            epoch: 4,
            attempt: 2,
            shard: 17,
            text: "in.mp4: moov atom not found\nInvalid data found when processing input".into(),
        }
        .into(),
        SpotCheckChosen { job, agent, attempt: 1, shards: runs() }.into(),
        SpotCheckAbandoned { job, shards: runs(), reason: AbandonReason::Unanswered }.into(),
        ShardVerified { job, attempt: 1, shards: runs(), evidence: vec![EventIndex(2001), EventIndex(2040)] }.into(),
        AgentProvenWrong {
            agent,
            job,
            shard: 17,
            result: EventIndex(1990),
            against: vec![EventIndex(2001), EventIndex(2040)],
            strike: 1,
        }
        .into(),
        AgentQuarantined { agent, reason: TrustReason::Contradicted }.into(),
        AgentReleased { agent, to: TrustLevel::Probation, reason: TrustReason::Requested }.into(),
        AgentRemoved { agent, reason: TrustReason::ProvenWrong }.into(),
        TrustLevelRequested {
            agent,
            to: TrustLevel::Quarantined,
            reason: "clock is wrong".into(),
            dishonest: false,
            refund: false,
        }
        .into(),
        JobChanged {
            project: ProjectId(3),
            job,
            changes: vec![
                JobChange::Name(Some("night run".into())),
                JobChange::Label("team".into(), Some("ocean".into())),
                JobChange::Label("test".into(), None),
                JobChange::Priority(7),
                JobChange::Limit(JobLimit::MaxCredits, Some(12_500_000)),
                JobChange::Limit(JobLimit::Deadline, None),
                JobChange::Limit(JobLimit::AgentRetries, Some(3)),
                JobChange::TimeLimit(DurationMs(7_200_000)),
                JobChange::Paused(true),
            ],
            reason: Some("the agents are needed elsewhere".into()),
        }
        .into(),
        CreditPosted { agent, provider: ProviderId(12), amount: Credits(1_500_000), reason: PostReason::Expired }
            .into(),
        ReviewSettled { agent, project: ProjectId(4), refund: Credits(250_000) }.into(),
        CreditReturned {
            agent,
            provider: ProviderId(12),
            project: ProjectId(4),
            amount: Credits(250_000),
            hub_share: Credits(27_777),
        }
        .into(),
        forge_event::AgentClaimed { agent, user: forge_event::UserId(9) }.into(),
        forge_event::UserConsentSet { user: forge_event::UserId(9), provider: ProviderId(12), is_allowed: true }.into(),
        forge_event::NodeInviteRevoked { invite: EventIndex(8) }.into(),
        forge_event::ClusterDeclared { node_count: 3 }.into(),
        forge_event::ClusterFormed { voters: vec![NodeId(1), NodeId(2), NodeId(3)] }.into(),
        forge_event::SchedulingChanged { preempt_after: Some(DurationMs(600_000)) }.into(),
        forge_event::PreemptionOrdered { job, agent, shard: 17, attempt: 1, for_job: JobId(1900), for_shard: 3 }.into(),
        forge_event::AgentRetired { agent }.into(),
        forge_event::ProjectOpened { project: ProjectId(3), is_open: true }.into(),
        forge_event::KeyApproved { key: KeyId(9) }.into(),
        forge_event::JobReplanned { job, adapter_version: 5 }.into(),
        forge_event::FailuresConfirmed { job, agent, tasks: forge_event::Runs::one(17) }.into(),
        forge_event::DisputeEnded { job, task: 17, outvoted: vec![agent] }.into(),
        forge_event::LineageRecorded {
            job,
            reused: Vec::new(),
            confirmed_count: 0,
            inputs: vec![forge_event::Contribution {
                agent,
                source: JobId(1800),
                has_tasks: true,
                program: Some(forge_event::ProgramId(7)),
                since: EventIndex(1803),
            }],
        }
        .into(),
        CreditForfeited { agent, provider: ProviderId(12), project: ProjectId(4), amount: Credits(250_000) }.into(),
        CreditShared { job, agent, provider: ProviderId(12), amount: Credits(125_000) }.into(),
        PayoutRequested { provider: ProviderId(12), amount: Credits(10_000_000) }.into(),
        PayoutConfirmed {
            payout: TransferId(1900),
            provider: ProviderId(12),
            amount: Credits(10_000_000),
            reference: "bank 4711".into(),
        }
        .into(),
        PayoutReturned { payout: TransferId(1900), provider: ProviderId(12), reason: "unknown account".into() }.into(),
        QuotaSet {
            project: ProjectId(3),
            quota: Quota {
                shards: Some(64),
                credits_per_day: Some(Credits(2_500_000)),
                submissions_per_minute: Some(10),
                ..Quota::default()
            },
            replaces: Some(EventIndex(9)),
        }
        .into(),
        AgentKeyReplaced { agent, replaces: [3; 32], public_key: [4; 32], signature: [[5; 32], [6; 32]] }.into(),
        ProviderSuspended { provider: ProviderId(12) }.into(),
        StagesCompared { job, changed: Some(2) }.into(),
        VerificationChanged {
            settings: VerificationSetting::ALL.into_iter().zip([8, 15, 4, 10, 10, 50, 40]).collect(),
        }
        .into(),
        CreditRefunded { job, project: ProjectId(3), amount: Credits(750_000) }.into(),
        ShardSkipped { job, shards: Runs::span(3, 5) }.into(),
        ResultsDoubted { job, shards: Runs::span(3, 5) }.into(),
        PoolPolled {
            provider: ProviderId(12),
            name: "short".into(),
            spec: PoolSpec { engine: "slurm".into(), machines_max: 20, cpus: Some(16), ..PoolSpec::default() },
            listed: Some(vec![EventIndex(41)]),
            note: Some("Priority".into()),
            token_digests: vec![Digest([4; 32])],
            ..PoolPolled::default()
        }
        .into(),
        PoolDeferred { pool: EventIndex(40), is_deferring: true }.into(),
        PoolLost { pool: EventIndex(40) }.into(),
        PoolForgotten { pool: EventIndex(40) }.into(),
        MachineRequested { pool: EventIndex(40), token_digest: Digest([4; 32]) }.into(),
        MachineEnded { pool: EventIndex(40), machine: EventIndex(41), reason: MachineEnd::Withdrawn }.into(),
    ];
    events.sort_by_key(|event| Event::TYPES.iter().position(|(name, _)| *name == event.name()));
    events
}

/// A batch containing every sample, with and without request origins.
pub fn batch() -> EventBatch {
    let events = events().into_iter();
    let (facts, decisions): (Vec<Event>, Vec<Event>) = events.partition(|e| e.category() == Category::Fact);
    let by = |n: usize| match n % 3 {
        0 => None,
        1 => Some(RequestOrigin { key: Some(KeyId(9)), idempotency: Some(digest(1)), request: Some(digest(2)) }),
        _ => Some(RequestOrigin { key: Some(KeyId(9)), idempotency: None, request: None }),
    };
    EventBatch {
        version: forge_event::Version {
            format: forge_event::CLUSTER_FORMAT,
            release: forge_event::Release { major: 1, minor: 2, patch: 3 },
        },
        expected: Head { batches: 300, events: 70_000, digest: digest(1) },
        at: Timestamp(1_795_428_843_221),
        elapsed: forge_event::Elapsed(1_795_428_843_221),
        salt: [5; 32],
        rules_version: RulesVersion(1),
        facts: facts.into_iter().enumerate().map(|(n, event)| Fact { origin: by(n), event }).collect(),
        decisions,
    }
}
