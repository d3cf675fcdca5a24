//! Tests of the bytes of a segment.

use super::*;

fn header() -> Header {
    Header {
        identity: WalIdentity { cluster: 77, member: NodeId(3), incarnation: 5 },
        sequence: 9,
        origin: true,
        log_state: LogState {
            last: LogId::new(4, 40),
            hard_state: HardState { term: Term(6), voted_for: Some(NodeId(2)) },
            lease_ms: 250,
            damage: Some(LogId::new(5, 77)),
        },
        discards_from: 4,
        configuration: Attached::encode(in_force().as_ref()).1,
    }
}

fn in_force() -> InForce {
    Some((Index(33), Configuration::of_voters([NodeId(3), NodeId(4)])))
}

#[test]
fn a_configuration_can_be_decoded_and_every_flipped_bit_is_detected() {
    let (bytes, attached) = Attached::encode(in_force().as_ref());
    assert_eq!(attached.decode(&bytes), Ok(in_force()));
    assert_eq!(header().records_at(), HEADER_BYTES + bytes.len() as u64);
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(attached.decode(&bad).is_err(), "bit {bit}");
    }
    assert!(attached.decode(&bytes[1..]).is_err() && attached.decode(&[]).is_err());
    let (bytes, attached) = Attached::encode(None);
    assert_eq!((bytes.len(), attached.decode(&bytes)), (0, Ok(None)));
}

#[test]
fn a_header_can_be_decoded_and_every_flipped_bit_is_detected() {
    let (bytes, crc) = header().encode();
    assert_eq!(bytes.len() as u64, HEADER_BYTES);
    assert_eq!(Header::decode(&bytes), Ok((header(), crc)));
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let fault = Header::decode(&bad).unwrap_err();
        assert!(matches!(fault, HeaderFault::Checksum | HeaderFault::Magic), "bit {bit}: {fault:?}");
    }
    let mut bad = bytes.clone();
    bad[8..20].fill(0xAB);
    assert_eq!(Header::decode(&bad), Err(HeaderFault::Checksum), "this is no other version");
    assert_eq!(Header::decode(&bytes[..511]), Err(HeaderFault::Short));
}

fn records() -> Vec<Entry> {
    let payloads = [
        Payload::Noop,
        Payload::Command(Bytes::from_static(b"put")),
        Payload::Command(Bytes::new()),
        Payload::Configuration(Configuration::of_voters([NodeId(1), NodeId(3)])),
    ];
    (41..).zip(payloads).map(|(i, payload)| Entry { term: Term(6), index: Index(i), payload }).collect()
}

#[test]
fn records_can_be_decoded_only_at_their_own_offset() {
    let (_, crc) = header().encode();
    let salt = Salt::of(&header(), crc);
    let mut out = Vec::new();
    let mut chain = salt.chain();
    let mut starts = Vec::new();
    for entry in records() {
        starts.push((out.len(), chain));
        chain = put_entry(&mut out, chain, &entry);
        assert_eq!(out.len() as u64 - starts.last().unwrap().0 as u64, entry_bytes(&entry));
    }
    for (entry, (at, chain)) in records().iter().zip(&starts) {
        let (record, len, _) = decode_record(&out[*at..], *chain, salt, 0).unwrap();
        assert_eq!(record, Record::Entry(entry.clone()));
        assert_eq!(len, entry_bytes(entry));
        let elsewhere = starts.iter().filter(|(other, _)| other != at);
        for (_, chain) in elsewhere {
            assert_eq!(decode_record(&out[*at..], *chain, salt, 0), None, "a record in the wrong place");
        }
    }
}

#[test]
fn marks_are_found_after_damage_but_only_at_their_own_offset() {
    let (_, crc) = header().encode();
    let salt = Salt::of(&header(), crc);
    let log_state = LogState { last: LogId::new(6, 44), lease_ms: 9, ..header().log_state };
    let marker = SyncMarker { synced: 600, openings: 2, log_state };
    let mut out = vec![0xee; 5000];
    let at = 512 + out.len() as u64;
    let chain = put_marker(&mut out, 1, marker, salt, at);
    out.extend([0; 9000]);
    assert_eq!(find_markers(&out, salt, 512), [FoundMarker { marker, end: at + MARKER_BYTES, chain }]);
    for byte in 4..MARKER_BYTES as usize {
        // Length and kind of the record are not needed to find a marker.
        if !(4..9).contains(&byte) {
            let mut bad = out.clone();
            bad[5000 + byte] ^= 1;
            assert_eq!(find_markers(&bad, salt, 512), [], "byte {byte} is not covered");
        }
    }
    assert_eq!(find_markers(&out, salt, 513), [], "moved by a byte");
    let other = Header { sequence: 10, ..header() };
    let other_salt = Salt::of(&other, other.encode().1);
    assert_eq!(find_markers(&out, other_salt, 512), [], "of another segment");
    for cut in 0..(MARKER_BYTES as usize) {
        let short = &out[..5000 + cut];
        assert_eq!(find_markers(short, salt, 512), [], "cut after {cut} bytes");
    }
}

#[test]
fn zeros_after_the_magic_are_damage_and_not_another_format() {
    let header = [&MAGIC[..], &[0; HEADER_BYTES as usize]].concat();
    assert!(matches!(Header::decode(&header), Err(HeaderFault::Checksum)));
}
