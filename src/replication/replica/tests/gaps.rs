//! A storage that has lost a batch from between others.

use super::unsynced::replica;
use super::*;
use crate::common::env::Env;
use crate::replication::replica::Replica;
use crate::storage::Disk;

/// Whether a replica still says of a write that it was replaced, after a crash in which this happened to the replacing
/// record.
async fn is_named_after(harm: impl FnOnce(&Disk, &StorageKey)) -> bool {
    let disk = Disk::new([1; 32]);
    let storage_key = key("a");
    let mut other = Bench::new(2);
    let first = other.mint(&storage_key, &[]).record;
    let request = record::decode(&other.hash, &storage_key.key, &first).unwrap().last().unwrap().request;
    let overwrite = other.mint_op(&storage_key, None, &[]);
    let second = other.run(&[overwrite]).pop().unwrap().unwrap().unwrap().record;

    let apply = async |replica: &Replica, storage_key: &StorageKey, record: Bytes| {
        replica
            .apply(Apply { storage_key: storage_key.clone(), record, hints: Vec::new(), unsynced: false })
            .await
            .unwrap();
    };
    let mut write_another = async |replica: &Replica| {
        let storage_key = key("another");
        apply(replica, &storage_key, other.mint(&storage_key, &[]).record).await;
    };

    let env = Env::real().child();
    let before = replica(&disk, &env);
    apply(&before, &storage_key, first).await;
    apply(&before, &storage_key, second).await;
    assert!(before.was_replaced(&storage_key, request.sent_twice()).unwrap());
    write_another(&before).await;
    // The last batch is copied at the next start: the gap is to lie before that.
    write_another(&before).await;

    disk.kill();
    harm(&disk, &storage_key);
    let after = replica(&disk, &env);
    write_another(&after).await;

    let is_named = after.was_replaced(&storage_key, request).unwrap();
    let is_stored = after.replaced().lock().sent_twice.entries() > 0;
    assert_eq!(is_stored, is_named, "it would count again once the gap is cleaned away");

    let later = RequestId { client: 2, sequence: 1 };
    after.was_replaced(&storage_key, later.sent_twice()).unwrap();
    write_another(&after).await;
    disk.kill();
    let again = replica(&disk, &env);
    write_another(&again).await;
    let kept = again.replaced().lock().sent_twice.len();
    assert_eq!(kept, 1 + usize::from(is_named), "what was stored since the gap is known stays");

    env.stop();
    is_named
}

/// The version that replaced a write may have been here only. Once it is gone, the name would take away the last there
/// is.
#[tokio::test(start_paused = true)]
async fn stored_names_outlast_a_crash_but_not_a_gap() {
    assert!(is_named_after(|_, _| ()).await);
    assert!(!is_named_after(Disk::damage_key).await);
}
