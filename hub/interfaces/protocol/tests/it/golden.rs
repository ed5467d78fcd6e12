//! Compares one encoded frame per message with `golden/frames.txt`, and with the frozen transcripts in `fixtures/`.

use forge_event::{
    AgentId, AttemptStatus, Capabilities, Digest, DurationMs, EventIndex, JobId, KeyId, LeaseId, Phase, ProcessId,
    ProjectId, ProviderId, ResultOutcome, ResultRejection, RevokeReason, codec, digest,
};
use forge_protocol::log::{LogPart, LogRequest, Stream};
use forge_protocol::message::{Secret, WorkerGroup};
use forge_protocol::{
    AgentToHub, Assign, BlobAccess, BlobGrant, CancelReason, Checkpoint, EndReason, EnrolRejection, Enrolled, Greeting,
    Hello, HubAddress, HubToAgent, LeaseState, Signature, TaskSample, Token, TokenKind, Welcome, frame,
};

fn lease() -> LeaseId {
    LeaseId { job: JobId(1842), shard: 17, attempt: 2 }
}

fn hubs() -> Vec<HubAddress> {
    vec![HubAddress { address: "127.0.0.1:7401".into(), url: "https://127.0.0.1:7400".into(), public_key: [0xab; 32] }]
}

fn agent_to_hub() -> Vec<(&'static str, AgentToHub)> {
    let capabilities = Capabilities {
        host: "node17".into(),
        cpu_class: "avx2".into(),
        gpu: None,
        memory_bytes: 1 << 34,
        disk_bytes: 1 << 36,
        kinds: vec!["ffmpeg".into()],
        region: "eu".into(),
        software: vec!["ffmpeg-5.1".into()],
        commands: forge_event::CommandConsent {
            projects: vec!["ocean".into()],
            network: true,
            unconfined: false,
            secrets: vec![("ocean".into(), "TOKEN".into())],
            volumes: vec![("ocean".into(), "grids".into())],
        },
        time_left: None,
        is_ephemeral: true,
        release: "0.1.0".into(),
        features: Some(
            ["command/9", "command.network", "command.each.table", "command.checkpoint"].into_iter().collect(),
        ),
    };
    let hello = Hello {
        process: Some(ProcessId(0x1234_5678)),
        agent: AgentId(37),
        cpus: 4,
        capabilities,
        position: 300,
        chain: [1; 32],
        held: vec![lease()],
        crashed: vec![LeaseId { shard: 19, ..lease() }],
        incarnation: EventIndex(1_000_043),
        epoch: Some(4),
        unacknowledged: vec![(LeaseId { shard: 18, ..lease() }, Digest([2; 32]))],
    };
    vec![
        ("hello_with_process", AgentToHub::Hello(hello)),
        ("signature", AgentToHub::SignResults(Signature { upto: 300, head: [3; 32], signature: [[4; 32], [5; 32]] })),
        (
            "report",
            AgentToHub::Report {
                load_permille: 250,
                shards: vec![(lease(), 125)],
                attempts: vec![AttemptStatus {
                    transferred_bytes: 4096,
                    lease: lease(),
                    phase: Phase::Running,
                    ran: DurationMs(1500),
                    batch_size: Some(3),
                }],
                samples: vec![TaskSample {
                    lease: lease(),
                    ran: DurationMs(1500),
                    cpu_time: DurationMs(900),
                    peak_memory_bytes: 8192,
                    cpus_permille: 900,
                    memory_bytes: 4096,
                }],
            },
        ),
        ("saving", AgentToHub::Saving { lease: lease() }),
        ("workers_retired", AgentToHub::WorkersRetired),
        ("salvaged", AgentToHub::Salvaged { lease: lease(), bytes: vec![1, 2, 3] }),
        ("draining", AgentToHub::Draining),
        ("bandwidth", AgentToHub::Bandwidth { bytes_per_s: 1_250_000 }),
        ("leaving", AgentToHub::Leaving),
        ("enrol", AgentToHub::Enrol { secret: Secret([6; 32]) }),
        ("already_running", AgentToHub::AlreadyRunning),
        ("answer", AgentToHub::Answer { question: Digest([5; 32]), bytes: b"x".into(), attachment: b"log".into() }),
        (
            "failed_unstarted",
            AgentToHub::Failed { code: "agent_disk".into(), detail: "read-only".into(), never_started: true },
        ),
        (
            "checkpoint",
            AgentToHub::Checkpoint(Checkpoint {
                lease: lease(),
                cells: 70_000,
                bytes: b"xyz".to_vec(),
                signature: [[4; 32], [5; 32]],
            }),
        ),
        ("replace_key", AgentToHub::ReplaceKey { agent: AgentId(37), signature: [[1; 32], [2; 32]] }),
        ("log", AgentToHub::Log(LogPart { offset: 300, bytes: b"xyz".to_vec(), written: 303 })),
        (
            "cached",
            AgentToHub::Cached(forge_protocol::CachedBlobs {
                write_query: "op=task".into(),
                blobs: vec![(lease().job, Digest([7; 32]))],
                outputs: vec![(lease().job, Digest([8; 32]))],
            }),
        ),
    ]
}

fn hub_to_agent() -> Vec<(&'static str, HubToAgent)> {
    let leases = vec![
        (lease(), LeaseState::Live),
        (lease(), LeaseState::Recorded { position: 301, outcome: ResultOutcome::Voided }),
        (lease(), LeaseState::Ended(EndReason::JobEnded)),
    ];
    let welcome = Welcome {
        epoch: 5,
        position: 301,
        chain: [7; 32],
        signed: 256,
        leases,
        hubs: hubs(),
        incarnation: EventIndex(1_000_043),
    };
    let assign = Assign {
        resources: forge_event::Resources::one_cpu(1 << 30),
        lease: lease(),
        project: ProjectId(3),
        kind: "null".into(),
        adapter_version: 1,
        hand_back_after: Some(DurationMs(2000)),
        payload: vec![1, 2],
        blobs: Some(BlobAccess {
            bases: vec!["https://10.0.0.1:7400".into()],
            ca: Some("-----BEGIN CERTIFICATE-----".into()),
            read: vec![BlobGrant { digest: Digest([3; 32]), bytes: 7, query: "op=get&sig=00".into() }],
            read_query: Some("op=task&sig=02".into()),
            write_query: "op=keep&sig=01".into(),
        }),
        task: Some(forge_protocol::TaskTerms {
            gpus: forge_event::GpuSet(0b100),
            features: ["command/9", "command.network"].into_iter().collect(),
            attempt: 1,
            submitter: Some(forge_event::KeyId(5)),
            project_name: "ocean".into(),
            batch_size: 4,
            time_left: DurationMs(60_000),
            checkpoint: Some(Digest::of(b"state")),
        }),
    };
    let enrolled = Enrolled { agent: AgentId(37), provider: ProviderId(12), cluster: Digest([8; 32]), hubs: hubs() };
    vec![
        ("welcome", HubToAgent::Welcome(welcome)),
        ("addresses", HubToAgent::Addresses(hubs())),
        ("drain", HubToAgent::Drain),
        ("signature_rejected", HubToAgent::SignatureRejected { position: 300 }),
        ("enrolled", HubToAgent::Enrolled(enrolled)),
        ("enrol_rejected", HubToAgent::EnrolRejected(EnrolRejection::Spent)),
        ("ack", HubToAgent::Ack { position: 301, outcome: ResultOutcome::Rejected(ResultRejection::Duplicate) }),
        ("failure_recorded", HubToAgent::FailureRecorded),
        ("cancel", HubToAgent::Cancel { reason: CancelReason::Revoked(RevokeReason::Raced) }),
        ("read_log", HubToAgent::ReadLog(LogRequest { lease: lease(), stream: Stream::Stderr, offset: 200 })),
        ("time_raised", HubToAgent::TimeRaised(vec![(lease(), DurationMs(7_200_000))])),
        (
            "retire_workers",
            HubToAgent::RetireWorkers(WorkerGroup { project: ProjectId(7), submitter: KeyId(9), name: "9f2c".into() }),
        ),
        ("evict", HubToAgent::Evict(vec![Digest([7; 32])])),
        ("hand_back", HubToAgent::HandBack(vec![lease()])),
        ("preempt", HubToAgent::Preempt(vec![lease()])),
        ("salvage_ack", HubToAgent::SalvageAck { lease: lease() }),
        ("question", HubToAgent::Question { spec: Digest([5; 32]), assign }),
    ]
}

/// Lists the variants of an enum by their numbers on the wire. An agent cannot decode one that its release lacks.
fn variants<T: serde::de::DeserializeOwned + std::fmt::Debug>(name: &str) -> String {
    let variants: Vec<T> = (0..128).map_while(|number: u8| postcard::from_bytes(&[number, 0]).ok()).collect();
    format!("variants {name} {variants:?}\n")
}

fn golden() -> String {
    let greeting = Greeting { release: "0.1.0".into(), format_min: 1, format_max: 1 };
    let mut text = format!("agent_to_hub greeting {}\n", digest::hex(&frame::encode(&greeting)));
    for (name, message) in agent_to_hub() {
        text += &format!("agent_to_hub {name} {}\n", digest::hex(&frame::encode(&message)));
    }
    for (name, message) in hub_to_agent() {
        text += &format!("hub_to_agent {name} {}\n", digest::hex(&frame::encode(&message)));
    }
    text += &variants::<Phase>("Phase");
    text += &variants::<ResultOutcome>("ResultOutcome");
    text += &variants::<ResultRejection>("ResultRejection");
    text += &variants::<RevokeReason>("RevokeReason");
    text += &variants::<CancelReason>("CancelReason");
    text += &variants::<EndReason>("EndReason");
    text += &variants::<EnrolRejection>("EnrolRejection");
    let token = Token { kind: TokenKind::Agent, cluster: Digest([8; 32]), secret: Secret([6; 32]), hubs: hubs() };
    text + &format!("token agent {}\ntoken digest {}\n", token.encode(), token.digest().hex())
}

#[test]
fn frames_match_the_golden_file() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/frames.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, golden()).expect("write the golden file");
    }
    let expected = std::fs::read_to_string(path).expect("read the golden file");
    assert_eq!(golden(), expected, "the wire format changed: see README.md, and regenerate with UPDATE_GOLDEN=1");
}

/// Messages embed types of `forge_event`. If one of those has to change, give the protocol a copy of it as it is.
#[test]
fn messages_of_release_0_4_keep_their_encoding() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/0.4/transcript.txt");
    let frozen = std::fs::read_to_string(path).expect("read the transcript");
    let current = golden();
    for line in frozen.lines() {
        assert!(current.lines().any(|own| own == line), "agents of release 0.4 depend on this: {line}");
    }
}

#[test]
fn every_message_round_trips() {
    for (name, message) in agent_to_hub() {
        let bytes = frame::encode(&message);
        assert_eq!(frame::decode(&bytes), Ok(Some((message, bytes.len()))), "{name}");
    }
    for (name, message) in hub_to_agent() {
        let bytes = frame::encode(&message);
        assert_eq!(frame::decode(&bytes), Ok(Some((message, bytes.len()))), "{name}");
    }
}

#[test]
fn random_bytes_never_panic() {
    let mut state = 0x9e37_79b9_7f4a_7c15u64;
    for _ in 0..20_000 {
        let mut payload = Vec::new();
        for _ in 0..(state % 64) {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            payload.push((state >> 33) as u8);
        }
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let bytes = codec::frame(frame::FRAME_VERSION, &payload);
        let _ = frame::decode::<AgentToHub>(&bytes);
        let _ = frame::decode::<HubToAgent>(&bytes);
    }
}
