//! The codes and bytes of errors, which other releases read.

use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::common::fixture;
use crate::common::version::{UnsupportedVersion, Version};
use crate::error::Removed;
use crate::membership::Role;

/// Returns the code of an error in messages, or 0 if all operations have this error.
fn code(rejection: &Rejection) -> u8 {
    if let Rejection::Operation { code, .. } = rejection { *code } else { 0 }
}

#[test]
fn errors_survive_encoding() {
    let id = NodeId::from(7);
    let versions = UnsupportedVersion {
        active: Version { kontiki: 2, application: 3 },
        supported: Version { kontiki: 1, application: 4 },
    };
    let errors = [
        (0, MembershipError::NoLeader(NoLeader::default())),
        (0, MembershipError::Removed(Removed::new(9, true))),
        (0, MembershipError::Unknown),
        (1, MembershipError::AddressTaken { address: "a".into(), id }),
        (2, MembershipError::InProgress),
        (3, MembershipError::LastVoter),
        (4, MembershipError::BadMember),
        (5, MembershipError::NotFound { id }),
        (6, MembershipError::AlreadyHasRole { id, role: Role::Learner }),
        (6, MembershipError::AlreadyHasRole { id, role: Role::Voter }),
        (7, MembershipError::Superseded { now: 9 }),
        (8, MembershipError::UsedId { id }),
        (9, MembershipError::TooLarge),
        (10, MembershipError::NotReady { id }),
        (11, MembershipError::NameTaken { name: "n1".into(), id }),
        (12, versions.into()),
        (13, MembershipError::WouldLoseQuorum { unreachable: id }),
        (14, MembershipError::StateNotSaved { reason: "x: invalid type".into() }),
        (15, MembershipError::Unconfirmed),
        (16, MembershipError::WitnessNeedsPair),
    ];
    for (number, error) in errors {
        let rejection = error.clone().into_rejection();
        assert_eq!(
            (code(&rejection), MembershipError::from_rejection(&rejection)),
            (number, error)
        );
    }
    let errors = [
        (0, TransferError::NoLeader(NoLeader::default())),
        (0, TransferError::Removed(Removed::new(9, true))),
        (0, TransferError::Unknown),
        (1, TransferError::InProgress),
        (2, TransferError::NotFound { id }),
        (3, TransferError::NotVoter { id }),
        (4, TransferError::TimedOut),
        (5, TransferError::Unreachable { id }),
    ];
    for (number, error) in errors {
        let rejection = error.clone().into_rejection();
        assert_eq!((code(&rejection), TransferError::from_rejection(&rejection)), (number, error));
    }
    let error = ProposeError::LogFull { reason: "x: invalid type".into() };
    assert_eq!(ProposeError::from_rejection(&log_full("x: invalid type")), Some(error));
}

/// Other releases read these bytes.
#[test]
fn values_of_an_error_have_a_fixed_place() {
    let id = NodeId::from(7);
    let text =
        MembershipError::into_rejection(MembershipError::NameTaken { name: "n1".into(), id });
    let detail = [&id.to_bytes()[..], &[0; 24], b"n1"].concat().into();
    assert_eq!(text, Rejection::Operation { code: 11, detail });
    let role =
        MembershipError::into_rejection(MembershipError::AlreadyHasRole { id, role: Role::Voter });
    let detail = [&id.to_bytes()[..], &[1], &[0; 23]].concat().into();
    assert_eq!(role, Rejection::Operation { code: 6, detail });
    // Missing values do not matter if the error has none.
    let short = Rejection::Operation { code: 2, detail: Bytes::new() };
    assert_eq!(MembershipError::from_rejection(&short), MembershipError::InProgress);
    let short = Rejection::Operation { code: 5, detail: Bytes::new() };
    assert_eq!(MembershipError::from_rejection(&short), MembershipError::Unknown);
}

#[test]
fn encoding_of_versions_does_not_change() {
    let versions = UnsupportedVersion {
        active: Version { kontiki: 2, application: 3 },
        supported: Version { kontiki: 1, application: 4 },
    };
    let encode = |error: &MembershipError| match error.clone().into_rejection() {
        Rejection::Operation { detail, .. } => detail,
        other => panic!("{other:?}"),
    };
    let decode =
        |detail| Some(MembershipError::from_rejection(&Rejection::Operation { code: 12, detail }));
    let fixtures = "
            00000000000000000000000000000000 0000000000000000 02000000 03000000 01000000 04000000;";
    fixture::check(fixtures, &[versions.into()], encode, decode);
}

#[test]
fn pending_replacement_is_a_taken_address_with_a_step() {
    let old = NodeId::from(7);
    let taken = MembershipError::AddressTaken { address: "a".into(), id: old };
    let waiting = LostDiskStep::Waiting { remaining: Duration::from_secs(0x0302) };
    for (step, number) in [(waiting, [1, 2, 3]), (LostDiskStep::HasWitness, [11, 0, 0])] {
        let pending = ReplacementPending { address: "a".into(), old, step };
        let detail = [&old.to_bytes()[..], &number, &[0; 21], b"a"].concat().into();
        let rejection = Rejection::Operation { code: 1, detail };
        assert_eq!(pending.clone().into_rejection(), rejection);
        assert_eq!(ReplacementPending::from_rejection(&rejection), Some(pending));
        assert_eq!(MembershipError::from_rejection(&rejection), taken);
    }
    assert_eq!(ReplacementPending::from_rejection(&taken.into_rejection()), None);
}
