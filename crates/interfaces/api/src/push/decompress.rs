//! Incremental decompression. Memory is reserved before each step, and no step occupies a thread for long.

use std::ops::ControlFlow;

use bytes::Bytes;
use skald_formats::budget::SizeLimit;
use skald_formats::compression::{Compression, Decompressor};
use skald_model::Error;

use crate::body::budget::BodyReservation;

/// Decompresses `body` to at most `limit` bytes.
///
/// The caller passes a `reservation` that accounts for the memory of `body`. When this function succeeds, the
/// reservation accounts for the output instead.
///
/// # Errors
/// `TooLarge` if the output exceeds `limit`, `InvalidArgument` if the body is corrupt, and the errors of
/// [`BodyReservation::grow_to`].
pub(crate) async fn decompress(
    reservation: &mut BodyReservation,
    body: Bytes,
    compression: Compression,
    limit: SizeLimit,
) -> Result<Bytes, Error> {
    let base = reservation.bytes();
    let mut decompressor = Decompressor::new(body, compression, limit)?;

    loop {
        reservation.grow_to(base + decompressor.memory_bytes()).await?;
        match reservation.run_cpu_bound(move || step(decompressor)).await?? {
            ControlFlow::Continue(unfinished) => decompressor = unfinished,
            ControlFlow::Break(output) => {
                reservation.shrink_to(output.len());
                return Ok(output);
            }
        }
    }
}

/// Consumes the decompressor when it is done, so that its memory is freed before the reservation shrinks.
fn step(mut decompressor: Decompressor) -> Result<ControlFlow<Bytes, Decompressor>, Error> {
    match decompressor.step()? {
        Some(output) => Ok(ControlFlow::Break(output)),
        None => Ok(ControlFlow::Continue(decompressor)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::budget::tests::budget;
    use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};
    use skald_model::Kind;
    use std::io::Write as _;

    async fn run(body: impl Into<Bytes>, compression: Compression, limit: usize) -> Result<Bytes, Error> {
        let mut reservation = budget(64 << 20).empty_reservation();
        decompress(&mut reservation, body.into(), compression, SizeLimit::fixed(limit)).await
    }

    fn gzip(data: &[u8]) -> Vec<u8> {
        let mut e = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn deflate(data: &[u8]) -> Vec<u8> {
        let mut e = DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn zlib(data: &[u8]) -> Vec<u8> {
        let mut e = ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn lz4(data: &[u8]) -> Vec<u8> {
        let mut e = lz4_flex::frame::FrameEncoder::new(Vec::new());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn zstd(data: &[u8]) -> Vec<u8> {
        zstd::encode_all(data, 1).unwrap()
    }

    #[tokio::test]
    async fn decompresses_all_encodings_up_to_limit() {
        let data: Vec<u8> = (0..1_000_000_u32).map(|i| (i / 1000) as u8).collect();
        for (compression, body) in [
            (Compression::Gzip, gzip(&data)),
            (Compression::Deflate, deflate(&data)),
            (Compression::Zlib, zlib(&data)),
            (Compression::Zlib, deflate(&data)),
            (Compression::Zstd, zstd(&data)),
            (Compression::Lz4, lz4(&data)),
        ] {
            for limit in [data.len(), 2 * data.len()] {
                let output = run(body.clone(), compression, limit).await.unwrap();
                assert!(output == data, "{compression:?}");
            }
            for limit in [data.len() - 1, 10] {
                let error = run(body.clone(), compression, limit).await.unwrap_err();
                assert_eq!(error.kind, Kind::TooLarge, "{compression:?} {error}");
            }
        }
    }

    #[tokio::test]
    async fn accounts_for_actual_size_despite_misleading_gzip_trailer() {
        // The body ends with the trailer of an empty gzip member, which declares a size of 0.
        let misleading = [gzip(&vec![b'x'; 10 << 20]), gzip(b"")].concat();
        assert_eq!(run(misleading.clone(), Compression::Gzip, 64 << 20).await.unwrap().len(), 10 << 20);
        let mut reservation = budget(8 << 20).empty_reservation();
        let error =
            decompress(&mut reservation, misleading.into(), Compression::Gzip, SizeLimit::fixed(64 << 20))
                .await
                .unwrap_err();
        assert_eq!(error.kind, Kind::TooLarge);
        assert!(error.message.contains("max_inflight_bytes"), "{error}");
    }

    #[tokio::test]
    async fn zstd_window_counts_against_budget() {
        // This empty frame declares a 64 MiB window. One request may reserve only 48 MiB of the 64 MiB budget
        // in `run`, so the frame is too large even though it has no output.
        let large = [0x28, 0xb5, 0x2f, 0xfd, 0, 16 << 3, 1, 0, 0];
        assert_eq!(run(large.to_vec(), Compression::Zstd, 99).await.unwrap_err().kind, Kind::TooLarge);
        // Memory is reserved only for the window of the first frame, so the decoder must reject a later frame
        // that needs a larger one.
        let hidden = [&zstd(b"x")[..], &large].concat();
        assert_eq!(run(hidden, Compression::Zstd, 99).await.unwrap_err().kind, Kind::InvalidArgument);
    }

    #[tokio::test]
    async fn rejects_corrupt_bodies() {
        let message =
            async |body: Vec<u8>, compression| run(body, compression, 99).await.unwrap_err().message;
        assert_eq!(message(vec![], Compression::Gzip).await, "EOF");
        assert_eq!(message(b"\x1f\x8b".to_vec(), Compression::Gzip).await, "unexpected EOF");
        assert_eq!(message(b"{\"streams\":[]}".to_vec(), Compression::Gzip).await, "gzip: invalid header");
        let complete = gzip(&[b'x'; 9999]);
        let truncated = complete[..complete.len() - 9].to_vec();
        assert_eq!(run(truncated, Compression::Gzip, 1 << 20).await.unwrap_err().kind, Kind::InvalidArgument);
        // `Deflate` means raw DEFLATE, so a body with a zlib header is corrupt.
        let mut e = ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(b"{}").unwrap();
        assert_eq!(message(e.finish().unwrap(), Compression::Deflate).await, "EOF");
    }
}
