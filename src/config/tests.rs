//! Tests of the rules for valid settings.

use super::*;

#[test]
fn config_error_names_the_invalid_field() {
    type Change = fn(&mut Config);
    let invalid_changes: [(&str, Change); 24] = [
        ("application_version", |c| c.application_version = 0),
        ("role", |c| {
            (c.role, c.address) = (Role::Learner, "a".into());
            c.cluster = vec!["a".into(), "b".into()];
        }),
        ("address", |c| c.cluster = vec!["b".into()]),
        ("cluster", |c| (c.address, c.cluster) = ("a".into(), vec!["a".into()])),
        ("cluster", |c| (c.address, c.cluster) = ("a".into(), vec!["b".repeat(33 << 10)])),
        ("id", |c| {
            (c.id, c.address, c.cluster) = (Some(1.into()), "a".into(), vec!["b".into()]);
        }),
        ("min_snapshot_interval", |c| c.min_snapshot_interval = Duration::MAX),
        ("tick", |c| c.tick = Duration::from_micros(999)),
        ("heartbeat_interval", |c| c.heartbeat_interval = Duration::from_millis(49)),
        ("election_timeout", |c| c.election_timeout = Duration::from_millis(199)),
        ("election_timeout", |c| c.election_timeout = Duration::from_secs(3601)),
        ("request_timeout", |c| c.request_timeout = Duration::from_millis(49)),
        ("request_timeout", |c| c.request_timeout = Duration::MAX),
        ("join_policy", |c| c.join_policy = JoinPolicy::new().with_secret([0; 15])),
        ("sessions", |c| c.sessions.timeout = Duration::from_millis(999)),
        ("sessions", |c| c.sessions.max_sessions = 0),
        ("snapshots_to_keep", |c| c.snapshots_to_keep = 0),
        ("max_append_bytes", |c| c.max_append_bytes = 0),
        ("max_inflight_appends", |c| c.max_inflight_appends = 0),
        ("max_inbound_messages", |c| c.max_inbound_messages = 0),
        ("max_pending_requests", |c| c.max_pending_requests = 0),
        ("max_command_bytes", |c| c.max_command_bytes = 0),
        ("max_command_bytes", |c| c.max_command_bytes = (1 << 30) + 1),
        ("max_pending_bytes", |c| c.max_pending_bytes = c.max_command_bytes - 1),
    ];
    assert!(Config::default().ticks().is_ok());
    for (field, change) in invalid_changes {
        let mut config = Config::default();
        change(&mut config);
        assert_eq!(config.ticks().unwrap_err().field, field);
    }
}

#[test]
fn longest_intervals_are_rejected_without_overflow() {
    for tick in [Duration::from_millis(50), Duration::MAX] {
        let config = Config { tick, heartbeat_interval: Duration::MAX, ..Config::default() };
        assert_eq!(config.ticks().unwrap_err().field, "election_timeout");
    }
}

#[test]
fn election_timeout_adjusts_the_other_intervals() {
    let with = |timeout| Config::default().with_election_timeout(timeout);
    assert_eq!(with(Duration::from_secs(1)), Config::default());
    let (shortest, longest) = (Duration::from_millis(3), Duration::from_secs(3600));
    for timeout in [Duration::ZERO, shortest - Duration::from_nanos(1), 2 * longest, Duration::MAX]
    {
        assert_eq!(with(timeout).ticks().unwrap_err().field, "election_timeout", "{timeout:?}");
    }
    let mut rng = fastrand::Rng::with_seed(1);
    let random = std::iter::repeat_with(|| Duration::from_nanos(rng.u64(..4_000_000_000_000)));
    let random = random.map(|timeout| timeout / 10_u32.pow(timeout.subsec_nanos() % 7));
    for timeout in [shortest, longest].into_iter().chain(random.take(10_000)) {
        if !(shortest..=longest).contains(&timeout) {
            continue;
        }
        let config = with(timeout);
        let ticks = config.ticks().unwrap();
        assert_eq!(crate::core::check_engine(&config, ticks), Ok(()), "{timeout:?}");
        if (Duration::from_millis(20)..=Duration::from_secs(20)).contains(&timeout) {
            assert_eq!((ticks.heartbeat, ticks.election), (2, 20), "{timeout:?}");
        }
    }
}

#[test]
fn memory_limit_results_in_a_valid_config() {
    for megabytes in [1, 16, 64, 1_000] {
        let mut config = Config::default();
        config.limit_memory(megabytes << 20);
        assert!(config.ticks().is_ok());
        let largest = config.max_pending_bytes as u64 + config.max_log_cache_bytes;
        let bytes = (megabytes as u64) << 20;
        assert!(largest < bytes && config.max_command_bytes <= 1 << 20, "{config:?}");
    }
    let mut config = Config::default();
    config.limit_memory(2);
    assert_eq!(config.ticks().unwrap_err().field, "max_pending_bytes");
}

/// P50.
#[test]
fn accepted_configs_are_consistent() {
    let mut rng = fastrand::Rng::with_seed(1);
    let (mut accepted, mut rejected) = (0, 0);
    for _ in 0..20_000 {
        let mut config = Config::default();
        let mut draw = |field: &mut u64| {
            let bits = rng.u32(..36);
            if rng.u8(..3) == 0 {
                *field = rng.u64(..1 << bits) * u64::from(rng.bool());
            }
        };
        for time in [&mut config.tick, &mut config.heartbeat_interval, &mut config.election_timeout]
        {
            let mut micros = u64::try_from(time.as_micros()).unwrap();
            draw(&mut micros);
            *time = Duration::from_micros(micros);
        }
        for size in [
            &mut config.max_inflight_appends,
            &mut config.max_inbound_messages,
            &mut config.max_pending_requests,
            &mut config.max_command_bytes,
            &mut config.max_pending_bytes,
        ] {
            let mut value = *size as u64;
            draw(&mut value);
            *size = usize::try_from(value).unwrap();
        }
        draw(&mut config.max_append_bytes);
        let Ok(ticks) = config.ticks() else {
            rejected += 1;
            continue;
        };
        accepted += 1;
        assert!(ticks.heartbeat >= 1 && ticks.election > ticks.heartbeat, "{config:?}");
        let engine = crate::core::check_engine(&config, ticks);
        assert_eq!(engine, Ok(()), "{config:?}");
        assert!(config.max_pending_bytes >= config.max_command_bytes, "{config:?}");
        let limits = [
            config.max_append_bytes,
            config.max_inflight_appends as u64,
            config.max_inbound_messages as u64,
            config.max_pending_requests as u64,
            config.max_command_bytes as u64,
        ];
        assert!(limits.into_iter().all(|limit| limit > 0), "{config:?}");
    }
    assert!(accepted > 1_000 && rejected > 1_000, "{accepted}, {rejected}");
}
