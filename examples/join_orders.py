"""Join tables: an inner join, a left join, and a join of three tables.

Run this from the root of the repository:
python examples/join_orders.py
"""

from datetime import date

from map_reduce import Csv, ServerInterface, reducers

server = ServerInterface()
orders = server.read(Csv("examples/sample_orders.csv", types="infer"))
customers = server.read(Csv("examples/sample_customers.csv", types="infer"))
parcels = server.read(Csv("examples/sample_parcels.csv", types="infer"))

# Count orders and revenue by country. Orders from unknown customers are grouped under None.
sales = orders.join(customers, on="customer_id", how="left", merge=True)
revenue = sales.aggregate("country", orders=reducers.count, total=("amount", reducers.sum))
revenue.sort("country").show()

# Rank the Italian orders by the value that had not yet been shipped on 15 March.
day = date(2026, 3, 15)
placed = sales.filter(lambda sale: sale["country"] == "Italy" and sale["date"] < day)
late = parcels.filter(lambda parcel: parcel["shipped"] > day).join(placed, "order_id", how="semi")
late.aggregate("order_id", value=("value", reducers.sum)).sort("value", reverse=True).show()
