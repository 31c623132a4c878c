use super::*;

#[test]
fn every_sqlstate_that_matters_has_its_kind() {
    use ErrorKind::*;
    let table = [
        ("57P01", ShuttingDown, true),
        ("57P02", ShuttingDown, true),
        ("57P03", ShuttingDown, true),
        ("53300", TooManyConnections, true),
        ("55006", SlotInUse, true),
        ("08006", Unreachable, true),
        ("28000", Auth, false),
        ("28P01", Auth, false),
        ("3D000", NoDatabase, false),
        ("42501", NotPermitted, false),
        ("25006", ReadOnly, false),
        ("42704", UndefinedObject, false),
        ("42P01", UndefinedObject, false),
        ("55000", ObjectNotInState, false),
        ("08P01", Protocol, false),
        ("58P01", Other, false),
        ("", Other, false),
    ];
    for (sqlstate, kind, temporary) in table {
        assert_eq!(ErrorKind::of_sqlstate(sqlstate), kind, "{sqlstate}");
        assert_eq!(kind.is_temporary(), temporary, "{sqlstate}");
    }
}

/// A script that reruns a command according to its exit code must not loop forever.
#[test]
fn a_statement_is_worth_repeating_only_where_nobody_has_to_change_anything() {
    for code in ["40001", "40P01", "53100", "53300", "55006", "55P03", "57014", "57P01", "08006", "25006"] {
        assert!(may_pass(Some(code)), "{code}");
    }
    for code in ["42P10", "42501", "42P01", "42704", "0A000", "22P02", "23505", "55000", "58P01", "XX001"] {
        assert!(!may_pass(Some(code)), "{code}");
    }
    assert!(may_pass(None), "the connection broke");
}

#[test]
fn a_pooler_is_known_by_its_words() {
    for message in ["unsupported startup parameter: replication", "Unsupported startup parameter in options: datestyle"]
    {
        let error = ServerError { sqlstate: "08P01".into(), message: message.into(), ..ServerError::default() };
        assert_eq!(error.kind(), ErrorKind::Pooler);
        assert!(server_remedy(&error, "u", "d").contains("PgBouncer"));
    }
}

#[test]
fn an_error_response_is_read_field_by_field() {
    let body = b"SFEHLER\0VERROR\0C42704\0Mslot \"x\" does not exist\0Ddetail\0Hhint\0Fslot.c\0\0";
    let error = ServerError::parse(body);
    assert_eq!(error.severity, "ERROR");
    assert_eq!(error.to_string(), "ERROR: slot \"x\" does not exist (SQLSTATE 42704); detail: detail; hint: hint");
    for cut in 0..body.len() {
        let _ = ServerError::parse(&body[..cut]);
    }
}
