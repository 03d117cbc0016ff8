use dynamomini_model::event_flags::EventFlags;
use dynamomini_wire::command::Store;
use dynamomini_wire::pubsub::Notification;

use super::*;

#[test]
fn change_stays_in_register_until_its_version_is_stored() {
    let mut state = DraftState::default();
    let mut changes = Vec::new();
    // The clock goes back between the two batches.
    for now_ms in [2_000, 1_000] {
        state.begin(now_ms, None, false);
        state.put("k".into(), Some(LiveValue { value: "v".into(), expires_at: None }), None);
        state.commit();
        changes.push((Bytes::from("k"), state.entry(b"k")));
    }
    assert!(changes[0].1.version < changes[1].1.version);

    state.mark_applied(&changes[..1]);
    assert!(!state.register.unapplied.is_empty());
    state.mark_applied(&changes[1..]);
    assert!(state.register.unapplied.is_empty());
    assert_eq!(state.entry(b"k"), changes[1].1);
}

#[test]
fn only_exempt_writes_add_no_data() {
    let draft = Draft::default();
    let put = |key: &'static str| draft.put(key.into(), Some(LiveValue { value: "v".into(), expires_at: None }));
    put("before");
    put("exempt");
    draft.exempt_from_limits(1);
    assert!(draft.lock().batch.undo.grows_since(0));
    assert!(!draft.lock().batch.undo.grows_since(1));
    put("after");
    assert!(draft.lock().batch.undo.grows_since(1));
}

#[test]
fn expiry_survives_rollback() {
    let mut state = DraftState::default();
    state.begin(1_000, None, false);
    state.batch.notifications.event_flags = EventFlags::parse(b"EA").unwrap();
    let entry = Entry { version: 1, value: Some(Blob::copy(b"v")), expires_at: Some(1_000), ..Entry::default() };
    state.load("k".into(), entry, false);
    state.batch.notify(EventFlag::Generic, "del", b"other");
    assert_eq!(state.entry(b"k").value, None);
    state.batch.roll_back(0);
    let (notifications, _) = std::mem::take(&mut state.batch.notifications).into_parts();
    assert!(matches!(&notifications[..], [Notification::Event(event)] if event.name == "expired"));
    state.commit();

    state.begin(999, None, false);
    assert_eq!(state.entry(b"k").value, None);
    assert_eq!(state.batch.needs.count(), 0);
}

#[test]
fn flush_of_many_keys_can_be_undone() {
    let mut state = DraftState::default();
    let put = |state: &mut DraftState, key: &'static str| {
        state.put(key.into(), Some(LiveValue { value: "v".into(), expires_at: None }), None)
    };
    state.begin(1_000, None, false);
    let number = state.batch.next_number();
    state.batch.set_flush_number(Some(number));
    put(&mut state, "old");
    state.commit();

    state.begin(2_000, None, false);
    assert!(state.delete_all());
    put(&mut state, "new");
    assert_eq!(state.entry(b"old").value, None);
    assert_eq!(state.scan(b"", 0, 10).unwrap().keys, ["new"]);
    state.batch.roll_back(0);
    assert!(state.entry(b"old").value.is_some() && !state.is_changed());
}

#[test]
fn flush_deletes_keys_from_before_the_conversion() {
    let mut state = DraftState::default();
    state.batch.set_flush_number(Some(1));
    state.load("k".into(), Entry { value: Some(Blob::copy(b"v")), ..Entry::default() }, true);
    assert_eq!(state.batch.changes.get(b"k").unwrap().value, None);
}

#[test]
fn overwritten_values_are_freed_and_rollback_still_works() {
    let mut state = DraftState::default();
    let put = |state: &mut DraftState, value: &Bytes| {
        state.put("k".into(), Some(LiveValue { value: value.clone(), expires_at: None }), None)
    };
    put(&mut state, &"before".into());
    let (savepoint, large) = (state.batch.undo.savepoint(), Bytes::from(vec![0; 1 << 20]));
    for _ in 0..2_000 {
        put(&mut state, &large);
        state.batch.undo.release_after(savepoint);
        assert!(state.batch.undo.savepoint() <= 2 + ((2 * limits::ATOMIC_CHANGED_BYTES_MAX) >> 20));
    }
    assert_eq!(state.batch.undo.growth_since(savepoint), Growth { keys: 0, bytes: (1 << 20) - 6 });
    assert_eq!(state.batch.failure, None);

    for _ in 0..48 {
        put(&mut state, &large);
    }
    assert_eq!(state.batch.failure, Some(Failure::TooManyRewrites));
    state.batch.roll_back(savepoint);
    assert_eq!(state.entry(b"k").value.unwrap().0, "before");
}
