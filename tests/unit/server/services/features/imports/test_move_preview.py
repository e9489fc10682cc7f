"""The preview of a move refuses what the move refuses."""

from tests.unit.server.services.features.imports.buyer import open_buyer


async def test_preview_reports_a_pending_csr():
    async with open_buyer() as buyer:
        await buyer.buy()
        await buyer.get_csr()
        problem = await buyer.admin.send(
            "POST", "certificate/rename", 409, id="alice/shop", new_id="alice/store", preview=True
        )
        assert "has a pending CSR" in problem["detail"]
