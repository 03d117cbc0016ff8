//! The field for explicit congestion notification (ECN, RFC 3168) in IPv4 and IPv6 headers.

/// The value "congestion experienced", which is also the mask of the field.
const CONGESTED: u8 = 0b11;
const IPV4_CHECKSUM: std::ops::Range<usize> = 10..12;

/// Returns the position of the field in the second byte of the packet.
fn shift(packet: &[u8]) -> u8 {
    if packet[0] >> 4 == 6 { 4 } else { 0 }
}

/// Checks whether the sender understands marks. The packet must have a complete IP header.
pub(crate) fn is_capable(packet: &[u8]) -> bool {
    (packet[1] >> shift(packet)) & CONGESTED != 0
}

/// Marks a packet as having met congestion. The packet must have a complete IP header.
pub(crate) fn mark(packet: &mut [u8]) {
    let before = packet[1];
    packet[1] |= CONGESTED << shift(packet);
    if packet[0] >> 4 == 4 {
        // The checksum is the complement of a sum with end-around carry (RFC 1624).
        let checksum = &mut packet[IPV4_CHECKSUM];
        let added = u16::from((before | CONGESTED) - before);
        let (sum, carry) = (!u16::from_be_bytes([checksum[0], checksum[1]])).overflowing_add(added);
        checksum.copy_from_slice(&(!(sum + u16::from(carry))).to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_sum(header: &[u8]) -> u32 {
        header.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum::<u32>() % 0xffff
    }

    #[test]
    fn mark_keeps_the_ipv4_checksum_valid() {
        for checksum in [0_u16, 1, 2, 0x1234, 0xfffe] {
            for field in [0b01, 0b10, 0b11] {
                let mut header = [0; 20];
                header[..2].copy_from_slice(&[0x45, 0xb8 | field]);
                header[IPV4_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
                let before = header_sum(&header);
                assert!(is_capable(&header));
                mark(&mut header);
                assert_eq!((header[1], header_sum(&header)), (0xbb, before));
            }
        }
        assert!(!is_capable(&[0x45, 0xb8]));
    }

    #[test]
    fn ipv6_has_the_field_in_its_traffic_class() {
        assert!(!is_capable(&[0x60, 0x0f]));
        let mut header = [0x60, 0x2f];
        assert!(is_capable(&header));
        mark(&mut header);
        assert_eq!(header, [0x60, 0x3f]);
    }
}
