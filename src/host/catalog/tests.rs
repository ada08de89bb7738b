//! Tests of the commands, also of invalid, repeated and late ones.

use fastrand::Rng;

use super::*;
use crate::common::id::RaftId;
use crate::membership::{Change, Membership, Tombstone};

fn replica(id: u64, server: u64) -> PlannedReplica {
    PlannedReplica { id: id.into(), server: server.into() }
}

/// Applies a command at this position.
fn apply(
    catalog: &mut Catalog,
    index: u64,
    command: CatalogCommand,
) -> Result<(), CatalogRejection> {
    catalog.apply(LogId { term: 1, index }, command)
}

fn create(group: u64, replicas: &[PlannedReplica]) -> CatalogCommand {
    let (kind, token) = ("shard".to_owned(), "t".to_owned());
    CatalogCommand::Create {
        version: None,
        group,
        kind,
        token,
        replicas: replicas.to_vec(),
        size: 3,
    }
}

fn place(group: u64, replicas: &[PlannedReplica]) -> CatalogCommand {
    CatalogCommand::Place { group, token: "t".to_owned(), replicas: replicas.to_vec(), size: 3 }
}

fn settled(group: u64, placed_at: u64) -> CatalogCommand {
    CatalogCommand::Settled { group, token: "t".to_owned(), placed_at }
}

#[test]
fn repair_does_not_undo_a_later_placement() {
    let repair = |placed_at, replicas: &[PlannedReplica]| CatalogCommand::Repair {
        group: 7,
        placed_at,
        place: Box::new(place(7, replicas)),
    };
    let mut catalog = Catalog::default();
    apply(&mut catalog, 1, create(7, &[replica(1, 1)])).unwrap();
    apply(&mut catalog, 2, settled(7, 1)).unwrap();
    let by_operator = [replica(1, 1), replica(2, 2)];
    apply(&mut catalog, 3, place(7, &by_operator)).unwrap();

    let repaired = [replica(1, 1), replica(3, 3)];
    apply(&mut catalog, 4, repair(1, &repaired)).unwrap_err();
    assert_eq!(catalog.groups[&7].replicas, by_operator);

    apply(&mut catalog, 5, repair(3, &repaired)).unwrap();
    assert_eq!(catalog.groups[&7].replicas, repaired);
}

#[test]
fn moved_group_discards_old_replicas_when_settled() {
    let mut catalog = Catalog::default();
    let old = [replica(1, 1), replica(2, 2), replica(3, 3)];
    apply(&mut catalog, 1, create(7, &old)).unwrap();
    apply(&mut catalog, 2, settled(7, 1)).unwrap();
    let wanted = [replica(11, 4), replica(12, 2), replica(13, 1)];
    apply(&mut catalog, 3, place(7, &wanted)).unwrap();
    let moving = Arc::clone(&catalog.groups[&7]);
    assert_eq!(
        moving.replicas,
        [wanted[0], old[1], old[0]],
        "servers that stay keep their replica"
    );
    assert_eq!((&moving.leaving[..], moving.is_settled), (&old[2..], false));

    apply(&mut catalog, 4, settled(7, 1)).unwrap();
    assert_eq!(catalog.groups[&7], moving, "the report is about the old members");
    let again = place(7, &[replica(14, 3)]);
    assert!(
        matches!(apply(&mut catalog, 5, again), Err(CatalogRejection::Invalid(_))),
        "is leaving"
    );
    apply(&mut catalog, 6, settled(7, 3)).unwrap();
    let moved = Arc::clone(&catalog.groups[&7]);
    assert_eq!((moved.leaving.len(), moved.is_settled), (0, true));
    assert_eq!(catalog.discarded, old[2..]);

    apply(&mut catalog, 7, place(7, &[old[0], old[1], wanted[0]])).unwrap();
    let reordered = &catalog.groups[&7];
    assert_eq!(reordered.replicas[0], old[0]);
    assert!(reordered.is_settled, "another preferred leader changes no member");
}

#[test]
fn invalid_commands_are_rejected() {
    let mut catalog = Catalog::default();
    apply(&mut catalog, 1, create(7, &[replica(1, 1)])).unwrap();
    let before = catalog.clone();
    let sized = |size, count| {
        let replicas = (0..count).map(|n| replica(100 + n, n + 1)).collect();
        CatalogCommand::Create {
            version: None,
            group: 8,
            kind: String::new(),
            token: String::new(),
            replicas,
            size,
        }
    };
    let long = "x".repeat(MAX_TEXT_BYTES + 1);
    let invalid = [
        create(0, &[replica(2, 1)]),
        create(8, &[]),
        create(8, &[replica(2, 1), replica(3, 1)]),
        create(8, &[replica(2, 1), replica(2, 2)]),
        create(8, &[replica(1, 2)]),
        place(7, &[]),
        place(7, &[replica(1, 2)]),
        sized(0, 0),
        sized(2, 3),
        sized(MAX_REPLICAS + 1, 1),
        CatalogCommand::Create {
            version: None,
            group: 8,
            kind: long,
            token: String::new(),
            replicas: vec![replica(2, 1)],
            size: 1,
        },
    ];
    for command in invalid {
        let result = apply(&mut catalog, 2, command.clone());
        assert!(matches!(result, Err(CatalogRejection::Invalid(_))), "{command:?}: {result:?}");
    }
    let other = || "other".to_owned();
    let replicas = vec![replica(2, 1)];
    let taken = CatalogCommand::Create {
        version: None,
        group: 7,
        kind: other(),
        token: other(),
        replicas,
        size: 1,
    };
    assert_eq!(apply(&mut catalog, 2, taken), Err(CatalogRejection::Exists));
    let old = CatalogCommand::Remove { group: 7, token: other() };
    assert_eq!(apply(&mut catalog, 2, old), Err(CatalogRejection::NotFound));
    assert_eq!(catalog, before);
}

/// The life of a replica. It never returns to an earlier stage.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Stage {
    Member,
    Leaving,
    Discarded,
    Deleted,
}

fn stages(catalog: &Catalog) -> BTreeMap<NodeId, Stage> {
    let (mut stages, mut total) = (BTreeMap::new(), 0);
    let mut add = |replicas: &[PlannedReplica], stage| {
        total += replicas.len();
        stages.extend(replicas.iter().map(|replica| (replica.id, stage)));
    };
    for group in catalog.groups.values() {
        assert_eq!(group.check(), Ok(()));
        add(&group.replicas, Stage::Member);
        add(&group.leaving, Stage::Leaving);
    }
    add(&catalog.discarded, Stage::Discarded);
    assert_eq!(stages.len(), total, "a replica is in two places");
    stages
}

/// Returns a command that is often valid. `last_id` is the last id of a replica that was used.
pub(in crate::host) fn random_command(
    rng: &mut Rng,
    catalog: &Catalog,
    last_id: &mut u64,
) -> CatalogCommand {
    let group = rng.u64(0..5);
    let known = catalog.groups.get(&group).filter(|_| rng.u8(0..8) > 0);
    let token = known.map_or_else(|| rng.u8(..).to_string(), |group| group.token.clone());
    let placed_at = known.map_or(0, |group| group.placed_at);
    let mut random_replica = || {
        *last_id += 1;
        let id = if rng.u8(0..16) == 0 { rng.u64(1..=*last_id) } else { *last_id };
        replica(id, rng.u64(1..8))
    };
    let replicas: Vec<PlannedReplica> = (0..3).map(|_| random_replica()).collect();
    match rng.u8(0..8) {
        0 => CatalogCommand::Create {
            version: None,
            group,
            kind: String::new(),
            token,
            replicas,
            size: rng.usize(2..5),
        },
        1 => CatalogCommand::Remove { group, token },
        2 | 3 => CatalogCommand::Settled {
            group,
            token,
            placed_at: placed_at - rng.u64(0..=placed_at.min(1)),
        },
        4 => CatalogCommand::Deleted { replicas: (1..=*last_id).map(NodeId::from).collect() },
        _ => CatalogCommand::Place { group, token, replicas, size: 3 },
    }
}

#[test]
fn no_replica_returns_or_gets_lost() {
    let mut deleted = 0;
    for seed in 0..10 {
        let mut rng = Rng::with_seed(seed);
        let (mut catalog, mut last_id) = (Catalog::default(), 0);
        let (mut known, mut sent) = (BTreeMap::new(), Vec::new());
        for index in 1..600 {
            let command = match rng.choice(&sent) {
                Some(late) if rng.bool() => CatalogCommand::clone(late),
                _ => random_command(&mut rng, &catalog, &mut last_id),
            };
            sent.push(command.clone());
            let before = catalog.clone();
            if apply(&mut catalog, index, command.clone()).is_err() {
                assert_eq!(catalog, before);
            }
            let stages = stages(&catalog);
            for (id, old) in &known {
                let new = *stages.get(id).unwrap_or(&Stage::Deleted);
                assert!(*old <= new, "seed {seed}: {id} was {old:?} before {command:?}");
                let may_forget = *old >= Stage::Discarded;
                assert!(new < Stage::Deleted || may_forget, "seed {seed}: {id} is lost");
            }
            known.values_mut().for_each(|stage| *stage = Stage::Deleted);
            known.extend(stages);

            let mut repeated = catalog.clone();
            let _ = apply(&mut repeated, index + 1, command);
            repeated.revision = catalog.revision;
            assert_eq!(repeated, catalog);
        }
        deleted += known.values().filter(|stage| **stage == Stage::Deleted).count();
    }
    assert!(deleted > 100, "too few commands are valid: {deleted}");
}

#[test]
fn number_of_remembered_ids_is_limited() {
    let mut catalog = Catalog::default();
    let all = (1..=MAX_DELETED as u64 + 1).map(|id| replica(id, 1));
    catalog.discarded = all.collect();
    let replicas = catalog.discarded.iter().map(|replica| replica.id).collect();
    apply(&mut catalog, 1, CatalogCommand::Deleted { replicas }).unwrap();
    assert_eq!((catalog.discarded.len(), catalog.deleted.len()), (0, MAX_DELETED));
    let last = create(7, &[replica(MAX_DELETED as u64 + 1, 1)]);
    assert!(apply(&mut catalog, 2, last).is_err());
}

/// Snapshots and logs of released versions contain these texts.
#[test]
fn format_is_stable() {
    let id = |number: u64| format!("\"00000000-0000-{number:04}-0000-000000000000\"");
    let [one, other] = [1, 3].map(|n| format!("{{\"id\":{},\"server\":{}}}", id(n), id(n + 1)));
    let command = format!(
        "{{\"Create\":{{\"group\":7,\"kind\":\"shard\",\"token\":\"t\",\
         \"replicas\":[{one}],\"size\":3}}}}"
    );
    let created = create(7, &[replica(1, 2)]);
    assert_eq!(serde_json::to_string(&created).unwrap(), command);
    assert_eq!(serde_json::from_str::<CatalogCommand>(&command).unwrap(), created);
    let deleted = CatalogCommand::Deleted { replicas: vec![3.into()] };
    let command = format!("{{\"Deleted\":{{\"replicas\":[{}]}}}}", id(3));
    assert_eq!(serde_json::to_string(&deleted).unwrap(), command);
    assert_eq!(serde_json::from_str::<CatalogCommand>(&command).unwrap(), deleted);

    let mut catalog = Catalog::default();
    apply(&mut catalog, 5, created).unwrap();
    catalog.discarded.push(replica(3, 4));
    catalog.deleted.push_back(9);
    let state = format!(
        "{{\"groups\":{{\"7\":{{\"kind\":\"shard\",\"token\":\"t\",\"founders\":[{one}],\
         \"replicas\":[{one}],\"leaving\":[],\"size\":3,\"is_formed\":false,\
         \"is_settled\":false,\"placed_at\":5}}}},\
         \"discarded\":[{other}],\"deleted\":[9],\"revision\":5}}"
    );
    assert_eq!(serde_json::to_string(&catalog).unwrap(), state);
    let mut bytes = state.as_bytes();
    let snapshot = Input::Stream(std::io::BufReader::new(&mut bytes));
    assert_eq!(Catalog::decode::<Catalog>(snapshot).unwrap(), catalog);
}

/// Logs of data version 10 contain this text.
#[test]
fn format_of_a_repair_is_stable() {
    let text = concat!(
        r#"{"Repair":{"group":7,"placed_at":5,"#,
        r#""place":{"Place":{"group":7,"token":"t","replicas":[],"size":3}}}}"#,
    );
    let repair = CatalogCommand::Repair { group: 7, placed_at: 5, place: Box::new(place(7, &[])) };

    assert_eq!(serde_json::to_string(&repair).unwrap(), text);
    assert_eq!(serde_json::from_str::<CatalogCommand>(text).unwrap(), repair);
}

/// The id of the group's cluster follows from them.
#[test]
fn first_members_do_not_change() {
    let mut catalog = Catalog::default();
    apply(&mut catalog, 1, create(7, &[replica(1, 1), replica(2, 2)])).unwrap();
    apply(&mut catalog, 2, place(7, &[replica(3, 3), replica(2, 2)])).unwrap();
    let member = |id: u64, priority| Member {
        priority,
        version: Version { kontiki: 2, application: 1 },
        ..Member::voter(id.into(), NodeId::from(id).to_string())
    };
    let expected = [member(1, 1), member(2, 0)];
    assert_eq!(Catalog::first_members(&catalog.groups[&7]), expected);
}

#[test]
fn largest_group_can_move_to_other_servers() {
    let members = |from: u64| {
        let ids = (from..from + MAX_REPLICAS as u64).map(NodeId::from);
        ids.map(|id| Member::voter(id, id.to_string())).collect::<Vec<_>>()
    };
    let mut old = Membership::first(members(1));
    let removed = |id| Tombstone { id: RaftId(id), index: 1, by_autopilot: false };
    old.tombstones = (10_000..11_024).map(removed).collect();
    let change = old.plan(&Change::SetTarget(members(1_000))).unwrap().unwrap();
    let joint = old.after(Some(&change), 2).unwrap();
    let moving = joint.after(None, 3).unwrap();
    let change = moving.plan(&Change::ReachTarget).unwrap().unwrap();
    let moved = moving.after(Some(&change), 4).unwrap();
    assert!(moved.is_joint() && moved.fits_messages());
}
